//! Turns binlog events into transactions. An event that changes rows without showing them marks its tables
//! for a snapshot, and an unknown event is an error.
//!
//! ```text
//! header   time: u32 | kind: u8 | server: u32 | size: u32 | next offset: u32 | flags: u16
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use anyhow::Result;
use common::Code;
use mysql_common::binlog::BinlogCtx;
use mysql_common::binlog::consts::BinlogVersion;
use mysql_common::binlog::events::{FormatDescriptionEvent, GtidEvent};
use mysql_common::io::ParseBuf;
use mysql_common::packets::Sid;

use super::catalog::Server;
use super::rows::{Layout, RowsKind, inflate};
use super::statement::{Effect, Statement};
use crate::change::TableName;
use crate::checkpoint::{Header, Point};
use crate::keyed::KeyedChange;
use crate::live::database::{BinlogPosition, Event, Synced, unexpected};
use crate::live::errors::refuse;
use crate::live::options::Format;
use crate::live::socket::{Reader, utf8};

pub(super) const HEADER_BYTES: usize = 19;
/// The statement used a temporary table, which may have the name of a captured one.
const THREAD_SPECIFIC_FLAG: u64 = 4;
/// The fields that LOAD DATA has beyond those of a query.
const LOAD_FIELDS_BYTES: usize = 13;
const IGNORABLE_FLAG: u64 = 0x80;
const MARIADB_STANDALONE_FLAG: u8 = 1;
const MARIADB_XA_FLAG: u8 = 64;

const BY_STATEMENT: &str = "a session logged a statement instead of rows; keep binlog_format = ROW";
const BY_XA: &str = "an XA transaction wrote to it, and is logged before its outcome is known";
const BY_LAYOUT: &str = "its key or columns changed, or binlog_row_metadata was not FULL";
const BY_IMAGE: &str =
    "a session logged partial rows; keep binlog_row_image = FULL and PARTIAL_JSON off";

pub(super) mod kind {
    pub(super) const QUERY: u8 = 2;
    pub(crate) const ROTATE: u8 = 4;
    pub(crate) const FORMAT_DESCRIPTION: u8 = 15;
    pub(super) const XID: u8 = 16;
    pub(super) const LOAD_QUERY: u8 = 18;
    pub(super) const TABLE_MAP: u8 = 19;
    pub(super) const INCIDENT: u8 = 26;
    pub(crate) const HEARTBEAT: u8 = 27;
    pub(super) const GTID: u8 = 33;
    pub(super) const ANONYMOUS_GTID: u8 = 34;
    pub(super) const XA_PREPARE: u8 = 38;
    pub(crate) const PAYLOAD: u8 = 40;
    pub(crate) const HEARTBEAT_V2: u8 = 41;
    pub(super) const TAGGED_GTID: u8 = 42;
    pub(super) const MARIADB_GTID: u8 = 162;
    pub(super) const COMPRESSED_QUERY: u8 = 165;
    /// Context for statements, comments on rows, and bookkeeping of files and groups.
    pub(super) const WITHOUT_CHANGES: [u8; 16] =
        [3, 5, 9, 11, 13, 14, 17, 28, 29, 35, 36, 37, 160, 161, 163, 164];
}

pub(super) struct Decoder {
    /// Includes the open transaction.
    position: Point,
    /// The binlog file, as a JSON string.
    file: Arc<str>,
    tables: Synced,
    server: Server,
    format: Format,
    group: Option<Group>,
    /// The open transaction's tables by id; `None` for those that are not captured.
    mapped: BTreeMap<u64, Option<Arc<TableName>>>,
    /// The last table map of each table, which every transaction repeats.
    layouts: BTreeMap<Arc<TableName>, (Vec<u8>, Option<Layout>)>,
}

/// The events of one GTID.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Group {
    /// Ends with its first statement, unless that begins a transaction.
    Statement,
    Transaction,
    Xa,
}

impl Decoder {
    pub(super) fn new(position: Point, tables: Synced, server: Server, format: Format) -> Self {
        Self {
            position,
            file: "null".into(),
            tables,
            server,
            format,
            group: None,
            mapped: BTreeMap::new(),
            layouts: BTreeMap::new(),
        }
    }

    pub(super) fn set_file(&mut self, name: &[u8]) {
        self.file = serde_json::Value::from(String::from_utf8_lossy(name)).to_string().into();
    }

    /// The position, unless a transaction is open.
    pub(super) fn boundary(&self) -> Option<&Point> {
        self.group.is_none().then_some(&self.position)
    }

    pub(super) fn report_position(&self, events: &mut VecDeque<Event>) {
        events.extend(self.boundary().cloned().map(Event::Reached));
    }

    /// Decodes an event without its checksum.
    pub(super) fn decode(&mut self, event: &[u8], events: &mut VecDeque<Event>) -> Result<()> {
        let mut body = Reader(event);
        let (time_s, kind, server) = (body.little_endian(4)?, body.byte()?, body.little_endian(4)?);
        let (size, end, flags) =
            (body.little_endian(4)?, body.little_endian(4)?, body.little_endian(2)?);
        if matches!(kind, kind::GTID | kind::TAGGED_GTID | kind::MARIADB_GTID) {
            let (file, offset) = (Arc::clone(&self.file), end.saturating_sub(size));
            events.push_back(Event::Located(BinlogPosition { server_id: server, file, offset }));
        }
        if let Some(rows) = RowsKind::of(kind) {
            return self.rows(rows, body, events);
        }
        match kind {
            kind::GTID | kind::TAGGED_GTID => {
                events.push_back(Event::Begin(self.gtid(kind, body)?))
            }
            kind::MARIADB_GTID => {
                events.push_back(Event::Begin(self.mariadb_gtid(server, time_s, body)?))
            }
            kind::ANONYMOUS_GTID => {
                let detail =
                    "a transaction has no GTID; set gtid_mode = ON, then use --resnapshot once";
                return refuse(Code::SourceSetting, detail);
            }
            kind::XID | kind::XA_PREPARE => self.commit(events),
            kind::TABLE_MAP => self.table_map(body)?,
            kind::QUERY | kind::COMPRESSED_QUERY | kind::LOAD_QUERY => {
                self.query(kind, flags, body, events)?
            }
            kind::INCIDENT => {
                self.verify_all(
                    "the server reports that it failed to log changes",
                    |_| true,
                    events,
                );
                self.end_statement(events);
            }
            _ if kind::WITHOUT_CHANGES.contains(&kind) || flags & IGNORABLE_FLAG != 0 => {}
            _ => {
                return refuse(
                    Code::Unsupported,
                    format!("unknown binlog event {kind}; --resnapshot passes it"),
                );
            }
        }
        Ok(())
    }

    fn gtid(&mut self, kind: u8, body: Reader<'_>) -> Result<Header> {
        let description = FormatDescriptionEvent::new(BinlogVersion::Version4);
        let context = BinlogCtx::new(HEADER_BYTES + body.0.len(), &description, kind);
        let gtid: GtidEvent =
            ParseBuf(body.0).parse(context).map_err(|_| unexpected("an invalid GTID"))?;
        let origin =
            gtid.tag().cloned().into_iter().fold(Sid::new(gtid.sid()), Sid::with_tag).to_string();
        let (from, id) = (self.position.clone(), format!("{origin}:{}", gtid.gno()));
        let Point::Gtids(set) = &mut self.position else { return Err(unexpected("a MySQL GTID")) };
        set.insert(origin, (gtid.gno(), gtid.gno()));
        self.group = Some(Group::Statement);
        Ok(Header { from, id, time_us: gtid.original_commit_timestamp() as i64 })
    }

    fn mariadb_gtid(&mut self, server: u64, time_s: u64, mut body: Reader<'_>) -> Result<Header> {
        let (sequence, domain, flags) =
            (body.little_endian(8)?, body.little_endian(4)?, body.byte()?);
        let (from, id) = (self.position.clone(), format!("{domain}-{server}-{sequence}"));
        let Point::Mariadb(domains) = &mut self.position else {
            return Err(unexpected("a MariaDB GTID"));
        };
        if domains.0.insert(domain, (server, sequence)).is_some_and(|(_, last)| last >= sequence) {
            let detail = format!(
                "GTID {id} follows {from}; set gtid_strict_mode = ON, then use --resnapshot once"
            );
            return refuse(Code::SourceSetting, detail);
        }
        self.group = Some(match flags {
            _ if flags & MARIADB_XA_FLAG != 0 => Group::Xa,
            _ if flags & MARIADB_STANDALONE_FLAG != 0 => Group::Statement,
            _ => Group::Transaction,
        });
        Ok(Header { from, id, time_us: time_s as i64 * 1_000_000 })
    }

    fn table_map(&mut self, mut body: Reader<'_>) -> Result<()> {
        let (id, _flags) = (body.little_endian(6)?, body.take(2)?);
        let mut name = || anyhow::Ok((utf8(body.prefixed(1)?)?.to_owned(), body.byte()?).0);
        let table = Arc::new(TableName { schema: name()?, name: name()? });
        let definition = self.tables.get(&table);
        if let Some(definition) = definition
            && self.layouts.get(&table).is_none_or(|(known, _)| known != body.0)
        {
            let layout = Layout::read(body, definition, &self.server, self.format)?;
            self.layouts.insert(Arc::clone(&table), (body.0.to_vec(), layout));
        }
        self.mapped.insert(id, definition.map(|_| table));
        Ok(())
    }

    fn rows(
        &mut self,
        kind: RowsKind,
        mut body: Reader<'_>,
        events: &mut VecDeque<Event>,
    ) -> Result<()> {
        let mapped = self.mapped.get(&body.little_endian(6)?);
        let Some(table) = mapped.ok_or_else(|| unexpected("rows without a table map"))? else {
            return Ok(());
        };
        let reason = match self.layouts.get_mut(table).and_then(|(_, layout)| layout.as_mut()) {
            _ if self.group == Some(Group::Xa) => BY_XA,
            None => BY_LAYOUT,
            Some(layout) => match layout.changes(kind, body) {
                Err(error) => {
                    events.push_back(Event::Unreadable(TableName::clone(table), error));
                    return Ok(());
                }
                Ok(None) => BY_IMAGE,
                Ok(Some(changes)) => {
                    events.extend(
                        changes.into_iter().map(|change| Event::Change(Arc::clone(table), change)),
                    );
                    return Ok(());
                }
            },
        };
        events.push_back(Event::Unsynced(TableName::clone(table), reason));
        Ok(())
    }

    fn query(
        &mut self,
        kind: u8,
        flags: u64,
        mut body: Reader<'_>,
        events: &mut VecDeque<Event>,
    ) -> Result<()> {
        let (_thread_to_error, status_bytes) = (body.take(11)?, body.little_endian(2)? as usize);
        body.take(status_bytes + if kind == kind::LOAD_QUERY { LOAD_FIELDS_BYTES } else { 0 })?;
        let database = utf8(body.terminated()?)?;
        let sql = inflate(body.0, kind == kind::COMPRESSED_QUERY)?;
        let statement = Statement::parse(&sql, database, self.server.folds_case);
        let named = self.tables.keys().filter(|table| statement.names(table)).cloned();
        match statement.effect {
            _ if statement.adds_cascade && self.server.refuses_cascades => {
                events.extend(named.map(|it| Event::Unsynced(it, "it got a cascading foreign key")))
            }
            Effect::Nothing => {}
            Effect::Begin => self.group = Some(Group::Transaction),
            Effect::BeginXa => self.group = Some(Group::Xa),
            Effect::Commit => self.commit(events),
            Effect::Rollback | Effect::RollbackToSavepoint => {
                let written = self.mapped.values().flatten().map(|table| TableName::clone(table));
                events.extend(
                    written.map(|table| Event::Unsynced(table, "logged rows were rolled back")),
                );
                if statement.effect == Effect::Rollback {
                    self.commit(events);
                }
            }
            Effect::Truncate if flags & THREAD_SPECIFIC_FLAG != 0 => {
                events.extend(named.map(|it| Event::Unsynced(it, BY_STATEMENT)))
            }
            Effect::Truncate => {
                events.extend(named.map(|it| Event::Change(Arc::new(it), KeyedChange::Truncate)))
            }
            Effect::AlterColumns => events.extend(named.map(Event::Altered)),
            Effect::ReplaceRows => {
                events.extend(named.map(|it| Event::Unsynced(it, "DDL replaced its rows")))
            }
            Effect::Unknown => {
                self.verify_all(BY_STATEMENT, |table| statement.names(table), events)
            }
        }
        self.end_statement(events);
        Ok(())
    }

    fn end_statement(&mut self, events: &mut VecDeque<Event>) {
        if self.group == Some(Group::Statement) {
            self.commit(events);
        }
    }

    fn commit(&mut self, events: &mut VecDeque<Event>) {
        self.group = None;
        self.mapped.clear();
        events.push_back(Event::Commit(self.position.clone()));
        self.report_position(events);
    }

    /// Through triggers and views, a statement may write to any table, so all get a snapshot. Their row
    /// events are stored meanwhile, except for a table that `is_written` if those depend on its earlier rows.
    fn verify_all(
        &self,
        reason: &'static str,
        is_written: impl Fn(&TableName) -> bool,
        events: &mut VecDeque<Event>,
    ) {
        events.extend(self.tables.iter().map(|(table, definition)| {
            let has_puts = self.format == Format::Rows && !definition.key.is_empty();
            match is_written(table) && !has_puts {
                true => Event::Unsynced(table.clone(), reason),
                false => Event::Unverified(table.clone(), reason),
            }
        }));
    }
}

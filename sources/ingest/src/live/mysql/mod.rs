//! MySQL or MariaDB as a source: InnoDB snapshots, and the row binlog by GTID.

mod binlog;
mod catalog;
mod charset;
mod connection;
mod feed;
mod json;
mod rows;
mod source;
mod statement;
mod types;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use client::async_client::Client;
use common::Code;

use self::binlog::Decoder;
use self::catalog::Server;
use self::charset::Charset;
use self::connection::{Connection, quote};
use self::feed::BinlogFeed;
pub use self::source::MysqlSource;
use self::types::Selected;
use super::Metrics;
use super::database::{
    Database, Origin, Synced, Table, diverged, has_code, interrupted, unexpected,
};
use super::options::{Format, Options};
use super::socket::{Reader, within};
use super::values::{Shape, Values};
use crate::change::TableName;
use crate::checkpoint::{Checkpoint, Point};
use crate::keyed::Image;

/// MySQL sends a transaction just before it counts it as executed.
const COMMIT_WAIT_S: u32 = 3;
/// The time for finding and reading a transaction that precedes a new source.
const LOOKBACK_TIMEOUT: Duration = Duration::from_secs(30);

struct Mysql<'a> {
    source: &'a MysqlSource,
    connection: Connection,
    server: Server,
    origin: Origin,
    format: Format,
}

impl MysqlSource {
    /// Captures the database, like [`PostgresSource::ingest`](super::PostgresSource::ingest).
    ///
    /// # Errors
    /// When the first connection fails, another ingester takes over, or an operator has to act.
    pub async fn ingest(
        &self,
        client: &Client,
        options: &Options,
        metrics: &Metrics,
    ) -> Result<()> {
        let has_warned = AtomicBool::new(false);
        let connect = async || {
            let mut connection = Connection::open(self, 0..self.url.hosts.len()).await?;
            let server = Server::check(&mut connection, self).await?;
            if !server.syncs_binlog && !has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    "sync_binlog is not 1, so a crash of the database's host can drop transactions from \
                     its binlog; run with --resnapshot after one"
                );
            }
            let connector = if connection.is_mariadb { "mariadb" } else { "mysql" }.to_owned();
            let origin = Origin { connector, database: self.url.path.clone(), details: [].into() };
            Ok(Mysql { source: self, connection, server, origin, format: options.format })
        };
        super::run(client, options, metrics, connect).await
    }
}

impl<'a> Database for Mysql<'a> {
    type Feed = BinlogFeed<'a>;

    fn origin(&self) -> &Origin {
        &self.origin
    }

    /// A restored server reuses GTIDs, so even the first checkpoint needs a transaction to compare.
    async fn start(&mut self) -> Result<Checkpoint> {
        let head = self.head().await?;
        let predecessors: Vec<_> = match &head {
            Point::Gtids(set) => set.predecessors().map(Point::Gtids).collect(),
            Point::Mariadb(domains) => domains.predecessors().map(Point::Mariadb).collect(),
            Point::Lsn(_) => Vec::new(),
        };
        let mut candidates = Vec::new();
        for before in predecessors {
            let read =
                async { self.feed_at(&before, Synced::new()).await?.skip_transaction().await };
            match within(LOOKBACK_TIMEOUT, read).await {
                Ok(after) => candidates.extend(after.last.filter(|_| after.at == head)),
                // It may be purged, or be the unreadable one that `--resnapshot` is to pass.
                Err(error) => {
                    tracing::debug!("cannot read the transaction after {before}: {error:#}")
                }
            }
        }
        let last = candidates.into_iter().max_by_key(|header| header.time_us);
        Ok(Checkpoint { last, ..Checkpoint::at(head) })
    }

    async fn head(&mut self) -> Result<Point> {
        let is_mariadb = self.connection.is_mariadb;
        let sql = if is_mariadb {
            "SELECT @@global.gtid_binlog_pos"
        } else {
            "SELECT @@global.gtid_executed"
        };
        let [text] =
            self.connection.query(sql).await?.pop().ok_or_else(|| unexpected("an empty result"))?;
        if is_mariadb {
            text.try_into().map(Point::Mariadb)
        } else {
            text.try_into().map(Point::Gtids)
        }
        .map_err(unexpected)
    }

    async fn tables(&mut self) -> Result<Vec<Table>> {
        self.server.tables(&mut self.connection).await
    }

    async fn check_dropped(&mut self, table: &TableName) -> Result<()> {
        let connection = &mut self.connection;
        // `--resnapshot` may have moved the source to another database.
        let is_local = connection.query("SELECT DATABASE()").await? == [[table.schema.as_str()]];
        if is_local
            && catalog::probe(connection, table).await?
            && !catalog::is_view(connection, table).await?
        {
            return Err(interrupted(format!("{table} exists, but the catalog did not list it")));
        }
        Ok(())
    }

    /// A second connection blocks writes to the tables until both the snapshot and its position are fixed.
    async fn begin_snapshot(&mut self, tables: &[TableName]) -> Result<Option<Point>> {
        let mut locker = Connection::open(self.source, [self.connection.host]).await?;
        if !tables.is_empty() {
            let locks: Vec<_> =
                tables.iter().map(|table| format!("{} READ", quote(&table.name))).collect();
            // This adds InnoDB's own table locks, which also wait for prepared XA transactions.
            locker.execute("SET autocommit = 0, innodb_table_locks = 1").await?;
            locker.execute(&format!("LOCK TABLES {}", locks.join(", "))).await?;
        }
        self.connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").await?;
        self.connection.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY").await?;
        let point = self.head().await?;
        // Success proves that the locks were held until now.
        locker.execute("UNLOCK TABLES").await?;
        Ok(Some(point))
    }

    async fn check_lag(&mut self) -> Result<()> {
        let is_read_only = self.connection.query("SELECT @@global.read_only + 0").await? != [["0"]];
        // The state of the receiving thread. Not every version and account can ask for it.
        let states = self.connection.query("SHOW REPLICA STATUS").await.unwrap_or_default();
        if is_read_only || states.iter().any(|[state]| !state.is_empty()) {
            return Err(interrupted(
                "the server is a replica that has not yet applied all that the log has",
            ));
        }
        Ok(())
    }

    async fn scan(
        &mut self,
        table: &Table,
        mut visit: impl AsyncFnMut(Image) -> Result<()>,
    ) -> Result<()> {
        let (mut kinds, mut list) = (Vec::new(), Vec::new());
        for (column, charset) in table.definition.columns.iter().zip(&table.charsets) {
            let kind = Selected::of(&column.kind).expect("an unknown type blocks its table");
            list.push(kind.expression(&quote(&column.name)));
            kinds.push((kind, self.server.charsets.named(charset).unwrap_or(&Charset::Utf8)));
        }
        catalog::probe(&mut self.connection, &table.name).await?;
        self.connection.execute("SET character_set_results = NULL").await?;
        let shape = Shape::new(&table.definition.names(), &table.definition.key, self.format);
        let sql = format!("SELECT {} FROM {}", list.join(", "), quote(&table.name.name));
        let (has_rows, mut values) = (self.connection.start_query(&sql).await?, Values::default());
        while has_rows && let Some(row) = self.connection.next_row().await? {
            let mut reader = Reader(&row);
            values.clear();
            for (index, (kind, charset)) in kinds.iter().enumerate() {
                values
                    .push(|out| kind.write(&mut reader, charset, self.format, out))
                    .with_context(|| shape.describe(index))?;
            }
            visit(shape.image(&values)).await?;
        }
        self.connection.execute("SET character_set_results = utf8mb4").await
    }

    async fn end_snapshot(&mut self) -> Result<()> {
        self.connection.execute("COMMIT AND NO CHAIN NO RELEASE").await
    }

    async fn open_feed(
        &mut self,
        checkpoint: &Checkpoint,
        tables: Synced,
    ) -> Result<(Self::Feed, Point)> {
        let stored = &checkpoint.at;
        if matches!(stored, Point::Gtids(_)) && !self.head().await?.covers(stored) {
            self.connection
                .execute(&format!("DO WAIT_FOR_EXECUTED_GTID_SET('{stored}', {COMMIT_WAIT_S})"))
                .await?;
        }
        let head = self.head().await?;
        if !head.covers(stored) {
            self.check_lag().await?;
            return Err(diverged(format!("the log is at {stored}, but the database is at {head}")));
        }
        let open =
            async |start: &Point| Ok((self.feed_at(start, tables.clone()).await?, start.clone()));
        match open(checkpoint.last.as_ref().map_or(stored, |last| &last.from)).await {
            Err(error) if has_code(&error, Code::SourceHistoryLost) => open(stored).await,
            outcome => outcome,
        }
    }
}

impl<'a> Mysql<'a> {
    async fn feed_at(&self, start: &Point, tables: Synced) -> Result<BinlogFeed<'a>> {
        let mut connection = Connection::open(self.source, [self.connection.host]).await?;
        // A setting may have changed, which would otherwise cause one snapshot after another.
        let server = Server::check(&mut connection, self.source).await?;
        let decoder = Decoder::new(start.clone(), tables, server, self.format);
        BinlogFeed::open(self.source, connection, start, decoder).await
    }
}

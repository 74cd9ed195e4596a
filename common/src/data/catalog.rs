//! The catalog: stream names and ids, kept in the system stream [`StreamId::CATALOG`].
//!
//! Every record is a put whose value is the stream id, 8 bytes big-endian.
//!
//! | record | key | header |
//! |---|---|---|
//! | creation | the name | |
//! | creation with a name that was used before | a unique alias | `millrace.name`: the name |
//! | creation of a kind that the name does not imply | as above | `millrace.kind`: see [`Kind::name`] |
//! | creation by a restore | as above | `millrace.fork`: see [`Fork`] |
//! | change of compression | as the creation | as the creation, and `millrace.compression` |
//! | change of schema or writers | as the creation | as a change of compression, and `millrace.properties.1` |
//! | deletion | the key of the creation | `millrace.deleted`, empty |
//! | deletion of a table that subscriptions may finish | as a deletion | as a deletion, and `millrace.dropped`, empty |
//!
//! Keys and ids map one to one forever, which readers that predate deletion assert; they ignore headers. The
//! proxy adds conflict keys for the key, the name and the id.

pub(crate) mod consumer_marks;
pub(crate) mod dropped;
mod forgotten;
mod fork;
mod last_cursor;
pub(crate) mod loss;
pub(crate) mod new_stream;
pub(crate) mod properties;
pub(crate) mod replica;
mod reused_offsets;
mod rollback;
pub(crate) mod snapshot;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use self::forgotten::Forgotten;
pub use self::fork::Fork;
pub use self::last_cursor::LastCursor;
use self::properties::PropertyChange;
pub use self::reused_offsets::ReusedOffsets;
use self::streams::{Stream, Streams};
use crate::packed::Compression;
use crate::record::{Op, Record, decode_block};
use crate::{Code, Offset, Refusal, StreamId, Version};

/// A name's limit in bytes.
pub const NAME_BYTES_MAX: usize = 200;
/// Maximum streams that one call deletes, not counting their snapshot streams.
pub const DELETIONS_MAX: usize = 4096;
/// The stream of the Kafka gateways' state. The first gateway to start creates it.
pub const KAFKA_STATE: &str = "__kafka/state";
/// An empty stream, which exists once a Kafka consumer has read any table.
#[doc(hidden)]
pub const KAFKA_TABLES: &str = "__kafka/tables";
/// The table in which the API stores the outcomes of requests.
pub const API_OUTCOMES: &str = "__api/outcomes";
/// Followed by a prefix, it names the empty stream that has the main cursors of that prefix's subscriptions.
#[doc(hidden)]
pub const PREFIX_STREAMS: &str = "__prefix/";
/// The name of [`StreamId::AUDIT`], which has no catalog entry.
pub const AUDIT: &str = "__audit";

const NAME_HEADER: &str = "millrace.name";
const DELETED_HEADER: &str = "millrace.deleted";
const COMPRESSION_HEADER: &str = "millrace.compression";
#[doc(hidden)]
pub const SNAPSHOT_PREFIX: &str = "__snapshot/";
const EXPIRY_PREFIX: &str = "__expiry/";
const TTL_PREFIX: &str = "__ttl/";
/// Each is followed by the id of the stream with which the companion is deleted.
const COMPANION_PREFIXES: [&str; 5] =
    [SNAPSHOT_PREFIX, "__import/", "__priority/", EXPIRY_PREFIX, TTL_PREFIX];
const KIND_HEADER: &str = "millrace.kind";
const SYSTEM_STREAMS: [(&str, StreamId); 4] = [
    ("(idempotency ids)", StreamId::IDS),
    ("(catalog)", StreamId::CATALOG),
    ("(cursors and policies)", StreamId::RETENTION),
    ("(audit)", StreamId::AUDIT),
];

/// The purpose of a stream, which is fixed at creation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
#[non_exhaustive]
pub enum Kind {
    /// A sequence of records.
    #[default]
    Plain,
    /// Keyed rows. Every write conflicts with the readers of its key, and only compaction trims it.
    Table,
    /// Millrace's own, such as a snapshot stream. Applications cannot trim or delete it.
    Internal,
}

impl Kind {
    /// The name in the catalog and in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Table => "table",
            Self::Internal => "internal",
        }
    }

    fn from_name(name: &[u8]) -> Option<Self> {
        [Self::Plain, Self::Table, Self::Internal]
            .into_iter()
            .find(|of| of.name().as_bytes() == name)
    }

    /// The kind of a stream that was created without the header. Some internal streams predate it.
    fn implied_by(name: Option<&str>) -> Self {
        match name.and_then(|name| name.rsplit_once('/')) {
            Some(("__kafka", "state")) => Self::Internal,
            Some(("__snapshot" | "__import" | "__kafka/staged", number))
                if number.parse::<u64>().is_ok() =>
            {
                Self::Internal
            }
            _ => Self::Plain,
        }
    }
}

impl core::fmt::Display for Kind {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Plain => "a plain stream",
            Self::Table => "a table",
            Self::Internal => "an internal stream",
        })
    }
}

/// A stream's name and id.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct StreamDefinition {
    /// The name.
    pub name: String,
    /// The id.
    pub stream: StreamId,
}

impl StreamDefinition {
    /// The record that defines the stream.
    #[must_use]
    pub fn to_record(&self) -> Record {
        Record::put(self.name.clone(), Bytes::copy_from_slice(&self.stream.0.to_be_bytes()))
    }

    /// The inverse of [`StreamDefinition::to_record`].
    ///
    /// # Errors
    /// The refusal for a record that defines no stream.
    pub fn from_record(record: &Record) -> Result<Self, Refusal> {
        let name = parse_name(&record.key)?;
        let (Op::Put, Ok(id)) = (record.op, <[u8; 8]>::try_from(&record.value[..])) else {
            return Err(Refusal::new(
                Code::Malformed,
                "a catalog record must be a put with an 8-byte value",
            ));
        };
        let stream = StreamId(u64::from_be_bytes(id));
        if stream.is_system() {
            return Err(Refusal::new(
                Code::SystemStream,
                format!("{stream} is reserved for the system"),
            ));
        }
        Ok(Self { name: name.to_owned(), stream })
    }
}

/// Any catalog record, decoded.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
#[non_exhaustive]
pub struct Entry {
    /// The record's key: the name or an alias.
    pub key: String,
    /// The name of the new stream; `None` for a deletion.
    pub name: Option<String>,
    /// The kind of the new stream.
    pub kind: Kind,
    /// The id.
    pub stream: StreamId,
    /// If present, the entry repeats the creation of a live stream to change this setting.
    pub compression: Option<Compression>,
    /// With these, `compression` only repeats the setting.
    #[doc(hidden)]
    pub properties: Option<PropertyChange>,
}

impl Entry {
    const fn new(key: String, name: Option<String>, kind: Kind, stream: StreamId) -> Self {
        Self { key, name, kind, stream, compression: None, properties: None }
    }

    /// Whether it records a [`LastCursor`].
    #[must_use]
    pub fn is_last_cursor(&self) -> bool {
        self.kind == Kind::Internal
            && self.name.as_ref().is_some_and(|name| name.starts_with(last_cursor::PREFIX))
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// If it is not a catalog record.
    pub fn from_record(record: &Record) -> Result<Self, Refusal> {
        let StreamDefinition { name: key, stream } = StreamDefinition::from_record(record)?;
        let header = |wanted: &str| record.headers.iter().find(|(name, _)| name == wanted);
        let name = match (header(DELETED_HEADER), header(NAME_HEADER)) {
            (Some(_), _) => None,
            (None, Some((_, name))) => Some(parse_name(name)?.to_owned()),
            (None, None) => Some(key.clone()),
        };
        let kind = header(KIND_HEADER).and_then(|(_, name)| Kind::from_name(name));
        let kind = kind.unwrap_or_else(|| Kind::implied_by(name.as_deref()));
        // A later release may add codecs.
        let compression = header(COMPRESSION_HEADER)
            .filter(|_| name.is_some())
            .map(|(_, name)| Compression::from_name(name).unwrap_or_default());
        let properties = PropertyChange::from_record(record)?.filter(|_| name.is_some());
        Ok(Self { key, name, kind, stream, compression, properties })
    }

    /// The inverse of [`Entry::from_record`].
    #[must_use]
    pub fn to_record(&self) -> Record {
        let mut record =
            StreamDefinition { name: self.key.clone(), stream: self.stream }.to_record();
        if self.is_deletion() {
            record.headers.push((DELETED_HEADER.into(), Bytes::new()));
        } else if let Some(name) = self.reused_name() {
            record.headers.push((NAME_HEADER.into(), name.to_owned().into()));
        }
        if self.kind != Kind::implied_by(self.name.as_deref()) {
            record.headers.push((KIND_HEADER.into(), self.kind.name().into()));
        }
        if let Some(compression) = self.compression {
            record.headers.push((COMPRESSION_HEADER.into(), compression.name().into()));
        }
        self.properties.iter().for_each(|change| change.add_to(&mut record));
        record
    }

    /// Whether it creates the stream.
    #[must_use]
    pub const fn is_creation(&self) -> bool {
        self.name.is_some() && self.compression.is_none()
    }

    /// Whether it deletes the stream.
    #[must_use]
    pub const fn is_deletion(&self) -> bool {
        self.name.is_none()
    }

    /// The new stream's name, if the key is an alias.
    #[must_use]
    pub fn reused_name(&self) -> Option<&str> {
        self.name.as_deref().filter(|name| *name != self.key)
    }
}

/// The name of the stream that holds the snapshots of `stream`, and is deleted with it.
#[must_use]
pub fn snapshot_name(stream: StreamId) -> String {
    format!("{SNAPSHOT_PREFIX}{}", stream.0)
}

/// The name of the stream that holds the positions of imports into `stream`, and is deleted with it.
#[must_use]
pub fn import_name(stream: StreamId) -> String {
    format!("__import/{}", stream.0)
}

/// The name of the stream that holds the SDKs' priority requests for `table`, and is deleted with it.
#[must_use]
pub fn priority_name(table: StreamId) -> String {
    format!("__priority/{}", table.0)
}

/// The name of the stream that says when the rows of `table` expire, and is deleted with it.
#[must_use]
pub fn expiry_name(table: StreamId) -> String {
    format!("{EXPIRY_PREFIX}{}", table.0)
}

/// The name of the empty stream that marks `table` as having rows with a TTL, and is deleted with it.
#[doc(hidden)]
#[must_use]
pub fn ttl_name(table: StreamId) -> String {
    format!("{TTL_PREFIX}{}", table.0)
}

fn companion_names(stream: StreamId) -> [String; 5] {
    COMPANION_PREFIXES.map(|prefix| format!("{prefix}{}", stream.0))
}

/// The stream whose companion would have this name.
#[doc(hidden)]
#[must_use]
pub fn owner_of(name: &str) -> Option<StreamId> {
    let number = COMPANION_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix))?;
    number.parse().ok().filter(|id: &u64| id.to_string() == number).map(StreamId)
}

/// The stream whose snapshots a stream of this name would hold.
#[doc(hidden)]
#[must_use]
pub fn snapshot_owner(name: &str) -> Option<StreamId> {
    owner_of(name).filter(|_| name.starts_with(SNAPSHOT_PREFIX))
}

pub(super) fn parse_name(bytes: &[u8]) -> Result<&str, Refusal> {
    let name = std::str::from_utf8(bytes)
        .map_err(|_| Refusal::new(Code::BadName, "the name is not valid UTF-8"))?;
    check_name(name)?;
    Ok(name)
}

/// Checks a stream's name.
///
/// # Errors
/// [`Code::BadName`].
pub fn check_name(name: &str) -> Result<(), Refusal> {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"._/-".contains(&byte);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(good) {
        let detail =
            format!("name {name:?} must have 1 to {NAME_BYTES_MAX} characters from A-Za-z0-9._/-");
        return Err(Refusal::new(Code::BadName, detail));
    }
    Ok(())
}

/// All streams up to some version. Lookups show live streams unless they say otherwise. A clone shares
/// the original's memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Catalog {
    streams: Streams,
    forks: Arc<BTreeMap<Version, Fork>>,
    /// Empty except in a node's replica.
    forgotten: Forgotten,
}

impl Catalog {
    /// Applies a committed catalog record. Applying it again changes nothing.
    ///
    /// # Errors
    /// If the record is invalid or contradicts an earlier one; the catalog is then unchanged.
    pub fn apply(&mut self, record: &Record) -> Result<(), Refusal> {
        self.apply_entry(&Entry::from_record(record)?, record)
    }

    fn apply_entry(&mut self, entry: &Entry, record: &Record) -> Result<(), Refusal> {
        self.insert(entry)?;
        if let Some(after) =
            entry.properties.as_ref().and_then(|of| of.apply(self.properties(entry.stream)))
        {
            self.streams.set_properties(entry.stream, after);
        }
        if let Some(fork) = Fork::from_record(record) {
            Arc::make_mut(&mut self.forks).insert(fork.version, fork);
        }
        Ok(())
    }

    /// Applies the records of a stored block. Returns whether all of them are valid.
    #[must_use]
    pub fn apply_block(&mut self, body: &Bytes) -> bool {
        decode_block(body)
            .is_ok_and(|records| records.iter().all(|record| self.apply(record).is_ok()))
    }

    /// Checks a version after which a reader wants to resume.
    ///
    /// # Errors
    /// [`Code::AbandonedVersion`] if the version belongs to a history that a restore abandoned.
    pub fn check_position(&self, position: Version) -> Result<(), Refusal> {
        self.forks.values().try_for_each(|fork| fork.check_position(position))
    }

    /// The restores and salvages, oldest first.
    pub fn forks(&self) -> impl Iterator<Item = &Fork> {
        self.forks.values()
    }

    /// Whether the cluster was restored from a backup, or salvaged.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        !self.forks.is_empty()
    }

    /// The lowest end offset to which a restore after `version` has truncated the stream. From there on,
    /// offsets that were known at `version` belong to other records.
    #[must_use]
    pub fn end_at_fork(&self, stream: StreamId, version: Version) -> Option<Offset> {
        self.forks.range(version..).filter_map(|(_, fork)| fork.ends.get(&stream).copied()).min()
    }

    /// Adds a stream. The conflict keys guarantee that names and ids are unique.
    pub fn define(&mut self, definition: StreamDefinition) {
        let StreamDefinition { name, stream } = definition;
        let kind = Kind::implied_by(Some(&name));
        let entry = Entry::new(name.clone(), Some(name), kind, stream);
        self.insert(&entry).expect("names and ids are unique");
    }

    /// A salvaged catalog has gaps, so a deletion implies the creation, and a reused name the deletion.
    fn insert(&mut self, entry: &Entry) -> Result<(), Refusal> {
        let id = entry.stream;
        if self.streams.any(id).is_some_and(|known| known.key() == entry.key) {
            if entry.is_deletion() {
                self.streams.delete(id);
            } else if let (Some(compression), None) = (entry.compression, &entry.properties) {
                self.streams.set_compression(id, compression);
            }
            return Ok(());
        }
        self.check_unknown(entry)?;
        let stream = Stream {
            name: entry.name.as_deref().unwrap_or(&entry.key).into(),
            alias: entry.reused_name().map(|_| entry.key.as_str().into()),
            kind: entry.kind,
            compression: entry.compression,
        };
        if entry.is_deletion() {
            self.streams.add_deleted(id, stream);
        } else {
            self.streams.add_live(id, stream);
        }
        Ok(())
    }

    /// The record that creates `stream` as `name`, whether or not the name was used before.
    #[must_use]
    pub fn creation(&self, name: &str, stream: StreamId) -> Record {
        self.creation_of_kind(name, stream, Kind::Plain)
    }

    /// Like [`Catalog::creation`], for any kind.
    #[must_use]
    pub fn creation_of_kind(&self, name: &str, stream: StreamId, kind: Kind) -> Record {
        let aliases = (0_u64..).map(|attempt| format!("__reused/{}.{attempt}", stream.0));
        let mut keys = [name.to_owned()].into_iter().chain(aliases);
        let key = keys.find(|key| !self.has_key(key));
        let key = key.expect("there are more keys than streams");
        Entry::new(key, Some(name.to_owned()), kind, stream).to_record()
    }

    /// The entry that deletes `stream`, if it is live.
    #[must_use]
    pub fn deletion(&self, stream: StreamId) -> Option<Entry> {
        Some(Entry::new(self.streams.live(stream)?.key().to_owned(), None, Kind::Plain, stream))
    }

    /// The entry that changes the compression of `stream`, if it is live.
    #[must_use]
    pub fn compression_change(&self, stream: StreamId, compression: Compression) -> Option<Entry> {
        let live = self.streams.live(stream)?;
        let creation =
            Entry::new(live.key().to_owned(), Some(live.name.to_string()), live.kind, stream);
        Some(Entry { compression: Some(compression), ..creation })
    }

    /// How the stream's new blocks are stored. Snapshots are stored as their stream is.
    #[must_use]
    pub fn compression(&self, stream: StreamId) -> Compression {
        let setting = || {
            let entry = self.streams.live(stream)?;
            match entry.name.strip_prefix(SNAPSHOT_PREFIX) {
                Some(id) if entry.kind == Kind::Internal => {
                    self.streams.live(StreamId(id.parse().ok()?))?.compression
                }
                _ => entry.compression,
            }
        };
        setting().unwrap_or_default()
    }

    /// Checks that `entry` may be committed next.
    ///
    /// # Errors
    /// [`Code::StreamExists`], [`Code::UnknownStream`], or [`Code::Malformed`] for a needless alias.
    pub fn check(&self, entry: &Entry) -> Result<(), Refusal> {
        let Entry { key, name, stream, .. } = entry;
        let Some(name) = name.as_ref().filter(|_| entry.is_creation()) else {
            let expected = match entry.compression {
                Some(compression) => self.compression_change(*stream, compression),
                None => self.deletion(*stream),
            };
            if expected == Some(Entry { properties: None, ..entry.clone() }) {
                return Ok(());
            }
            let detail = format!("stream {stream} does not exist with the catalog key {key:?}");
            return Err(Refusal::new(Code::UnknownStream, detail));
        };
        if let Some(id) = self.find(name) {
            let detail = format!("stream {name:?} already exists as {id}");
            return Err(Refusal::new(Code::StreamExists, detail));
        }
        if name != key && !self.has_key(name) {
            let detail =
                format!("the name {name:?} was never used, so it must be the record's key");
            return Err(Refusal::new(Code::Malformed, detail));
        }
        self.check_unused(entry)
    }

    /// Checks that no stream, live or deleted, has the entry's key or id. A failure is permanent.
    ///
    /// # Errors
    /// [`Code::StreamExists`].
    pub fn check_unused(&self, entry: &Entry) -> Result<(), Refusal> {
        self.check_unknown(entry)?;
        let Entry { key, stream, .. } = entry;
        if self.forgotten.has_key(key) || self.is_forgotten(*stream) {
            let detail =
                format!("the catalog key {key:?} or the id {stream} belongs to a deleted stream");
            return Err(Refusal::new(Code::StreamExists, detail));
        }
        Ok(())
    }

    fn has_key(&self, key: &str) -> bool {
        self.find_key(key).is_some() || self.forgotten.has_key(key)
    }

    /// Also true for the ids between those of forgotten streams.
    fn is_forgotten(&self, stream: StreamId) -> bool {
        !stream.is_system()
            && stream <= self.forgotten.last_id
            && self.streams.any(stream).is_none()
    }

    /// The part of [`Catalog::check_unused`] in which all catalogs agree.
    fn check_unknown(&self, entry: &Entry) -> Result<(), Refusal> {
        let Entry { key, stream, .. } = entry;
        let detail = match (self.find_key(key), self.name(*stream)) {
            (Some(id), _) if self.is_deleted(id) => {
                format!("the catalog key {key:?} belongs to the deleted stream {id}")
            }
            (Some(id), _) => format!("stream {key:?} already exists as {id}"),
            (None, Some(name)) => format!("{stream} already exists with the name {name:?}"),
            (None, None) if self.streams.deleted(*stream).is_some() => {
                format!("{stream} was deleted, and ids are never reused")
            }
            (None, None) => return Ok(()),
        };
        Err(Refusal::new(Code::StreamExists, detail))
    }

    /// The stream, live or deleted, that was created with this record key.
    #[must_use]
    pub fn find_key(&self, key: &str) -> Option<StreamId> {
        self.streams.find_key(key)
    }

    /// Whether the stream was deleted.
    #[must_use]
    pub fn is_deleted(&self, stream: StreamId) -> bool {
        self.streams.deleted(stream).is_some() || self.is_forgotten(stream)
    }

    /// The deleted streams with their former names, in the order of their ids.
    pub fn deleted(&self) -> impl Iterator<Item = (&str, StreamId)> {
        self.streams.deleted_by_id()
    }

    /// The kind that a deleted stream had.
    #[must_use]
    pub fn deleted_kind(&self, stream: StreamId) -> Option<Kind> {
        Some(self.streams.deleted(stream)?.kind)
    }

    /// The stream of a name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<StreamId> {
        self.streams.find(name)
    }

    /// The name of a stream.
    #[must_use]
    pub fn name(&self, stream: StreamId) -> Option<&str> {
        Some(&self.streams.live(stream)?.name)
    }

    /// The kind of a stream.
    #[must_use]
    pub fn kind(&self, stream: StreamId) -> Option<Kind> {
        Some(self.streams.live(stream)?.kind)
    }

    /// The tables, in the order of their ids.
    pub fn tables(&self) -> impl Iterator<Item = StreamId> {
        self.streams.tables()
    }

    /// The stream that holds the snapshots of `stream`.
    #[must_use]
    pub fn snapshot_stream(&self, stream: StreamId) -> Option<StreamId> {
        self.find_internal(&snapshot_name(stream))
    }

    /// The internal streams that belong to `stream`, and are deleted with it.
    pub fn companions(&self, stream: StreamId) -> impl Iterator<Item = StreamId> + Clone {
        companion_names(stream).into_iter().filter_map(|name| self.find_internal(&name))
    }

    /// The internal stream with this name.
    pub fn find_internal(&self, name: &str) -> Option<StreamId> {
        self.find(name).filter(|stream| self.kind(*stream) == Some(Kind::Internal))
    }

    /// The companions of deleted streams. A compaction that races with the deletion leaves one.
    pub fn orphans(&self) -> impl Iterator<Item = StreamId> {
        let all = COMPANION_PREFIXES.into_iter().flat_map(|prefix| self.with_prefix(prefix));
        let owners = all.filter_map(|(name, _)| owner_of(name));
        let deleted = BTreeSet::from_iter(owners.filter(|owner| self.is_deleted(*owner)));
        deleted.into_iter().flat_map(|stream| self.companions(stream))
    }

    /// Whether the stream is a live user stream or a system stream.
    #[must_use]
    pub fn contains(&self, stream: StreamId) -> bool {
        stream.is_system() || self.streams.live(stream).is_some()
    }

    /// The smallest id above those of all streams, live or deleted; if there is none, the smallest unused id.
    #[must_use]
    pub fn next_id(&self) -> StreamId {
        self.next_id_after(None)
    }

    /// Like [`Catalog::next_id`], but also above an id that is being created.
    #[doc(hidden)]
    #[must_use]
    pub fn next_id_after(&self, pending: Option<StreamId>) -> StreamId {
        let last = self.last_id().max(pending);
        let above = last.and_then(|last| last.0.checked_add(1)).map(|first| first..=u64::MAX);
        let mut ids = above
            .into_iter()
            .flatten()
            .chain(StreamId::FIRST_USER.max(self.forgotten.last_id).0..)
            .map(StreamId);
        let is_unused = |id: &StreamId| !self.contains(*id) && !self.is_deleted(*id);
        ids.find(is_unused).expect("there are more ids than streams")
    }

    /// The highest id of any stream, live or deleted.
    #[doc(hidden)]
    #[must_use]
    pub fn last_id(&self) -> Option<StreamId> {
        self.streams.last_id().max(Some(self.forgotten.last_id).filter(|id| !id.is_system()))
    }

    /// Every stream that may have records, by id: also the system streams, and the deleted ones, which keep
    /// their records until they are trimmed.
    #[must_use]
    pub fn all_streams(&self) -> BTreeMap<StreamId, &str> {
        let all = SYSTEM_STREAMS.into_iter().chain(self.iter()).chain(self.deleted());
        all.map(|(name, stream)| (stream, name)).collect()
    }

    /// All definitions in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, StreamId)> {
        self.with_prefix("")
    }

    /// The live streams whose names start with `prefix`, by name.
    #[doc(hidden)]
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, StreamId)> {
        self.streams.live_from(prefix).take_while(move |(name, _)| name.starts_with(prefix))
    }

    /// The deleted streams whose names started with `prefix`, by name and then by id.
    #[doc(hidden)]
    pub fn deleted_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, StreamId)> {
        self.streams.deleted_from(prefix).take_while(move |(name, _)| name.starts_with(prefix))
    }

    /// The deleted streams that had the name of this live one, oldest first.
    #[doc(hidden)]
    pub fn predecessors(&self, stream: StreamId) -> impl Iterator<Item = StreamId> {
        self.name(stream).into_iter().flat_map(|name| self.streams.deleted_named(name))
    }

    /// The name that a deleted stream had.
    #[doc(hidden)]
    #[must_use]
    pub fn deleted_name(&self, stream: StreamId) -> Option<&str> {
        Some(&self.streams.deleted(stream)?.name)
    }

    /// The numbers of live and of deleted streams.
    #[doc(hidden)]
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        let (live, deleted) = self.streams.counts();
        (live, deleted + self.forgotten.count())
    }

    /// Whether a subscription by `prefix` reads this stream.
    #[doc(hidden)]
    #[must_use]
    pub fn is_under(&self, stream: StreamId, prefix: &str) -> bool {
        self.streams.live(stream).is_some_and(|of| is_under_prefix(&of.name, of.kind, prefix))
    }
}

/// Whether a subscription by `prefix` reads a stream of this name and kind.
#[doc(hidden)]
#[must_use]
pub fn is_under_prefix(name: &str, kind: Kind, prefix: &str) -> bool {
    kind != Kind::Internal && name.starts_with(prefix) && name != API_OUTCOMES
}

#[cfg(test)]
mod tests;

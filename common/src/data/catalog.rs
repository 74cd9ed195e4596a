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
//! | deletion | the key of the creation | `millrace.deleted`, empty |
//!
//! Keys and ids map one to one forever, which readers that predate deletion assert; they ignore headers. The
//! proxy adds conflict keys for the key, the name and the id.

mod fork;
mod last_cursor;
mod reused_offsets;

use std::collections::BTreeMap;

use bytes::Bytes;

pub use self::fork::Fork;
pub use self::last_cursor::LastCursor;
pub use self::reused_offsets::ReusedOffsets;
use crate::packed::Compression;
use crate::record::{Op, Record, decode_block};
use crate::{Code, Offset, Refusal, StreamId, Version};

/// A name's limit in bytes.
pub const NAME_BYTES_MAX: usize = 200;
/// Maximum streams that one call deletes, not counting their snapshot streams.
pub const DELETIONS_MAX: usize = 4096;
/// The stream of the Kafka gateways' state. The first gateway to start creates it.
pub const KAFKA_STATE: &str = "__kafka/state";
/// The table in which the API stores the outcomes of requests.
pub const API_OUTCOMES: &str = "__api/outcomes";
/// The name of [`StreamId::AUDIT`], which has no catalog entry.
pub const AUDIT: &str = "__audit";

const NAME_HEADER: &str = "millrace.name";
const DELETED_HEADER: &str = "millrace.deleted";
const COMPRESSION_HEADER: &str = "millrace.compression";
const SNAPSHOT_PREFIX: &str = "__snapshot/";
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
}

impl Entry {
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
        let is_named =
            |kind: &Kind| header(KIND_HEADER).is_some_and(|(_, name)| name == kind.name());
        let kind = [Kind::Plain, Kind::Table, Kind::Internal].into_iter().find(is_named);
        let kind = kind.unwrap_or_else(|| Kind::implied_by(name.as_deref()));
        // A later release may add codecs.
        let compression = header(COMPRESSION_HEADER)
            .filter(|_| name.is_some())
            .map(|(_, name)| Compression::from_name(name).unwrap_or_default());
        Ok(Self { key, name, kind, stream, compression })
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
    format!("__expiry/{}", table.0)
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

/// All streams up to some version. Lookups show live streams unless they say otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Catalog {
    by_name: BTreeMap<String, StreamId>,
    /// Includes deleted streams.
    by_key: BTreeMap<String, StreamId>,
    by_id: BTreeMap<StreamId, Entry>,
    /// Former names and kinds.
    deleted: BTreeMap<StreamId, (String, Kind)>,
    forks: BTreeMap<Version, Fork>,
}

impl Catalog {
    /// Applies a committed catalog record. Applying it again changes nothing.
    ///
    /// # Errors
    /// If the record is invalid or contradicts an earlier one; the catalog is then unchanged.
    pub fn apply(&mut self, record: &Record) -> Result<(), Refusal> {
        self.insert(Entry::from_record(record)?)?;
        self.forks.extend(Fork::from_record(record).map(|fork| (fork.version, fork)));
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
        let entry = Entry { key: name.clone(), name: Some(name), kind, stream, compression: None };
        self.insert(entry).expect("names and ids are unique");
    }

    /// A salvaged catalog has gaps, so a deletion implies the creation, and a reused name the deletion.
    fn insert(&mut self, entry: Entry) -> Result<(), Refusal> {
        let (stream, is_deletion) = (entry.stream, entry.is_deletion());
        if self.find_key(&entry.key) != Some(stream) {
            self.check_unused(&entry)?;
            if let Some(name) = &entry.name {
                if let Some(previous) = self.find(name) {
                    self.remove(previous);
                }
                self.by_name.insert(name.clone(), stream);
            }
            self.by_key.insert(entry.key.clone(), stream);
            self.by_id.insert(stream, entry);
        } else if let Some(live) = self.by_id.get_mut(&stream) {
            live.compression = entry.compression.or(live.compression);
        }
        if is_deletion {
            self.remove(stream);
        }
        Ok(())
    }

    fn remove(&mut self, stream: StreamId) {
        let Some(Entry { key, name, kind, .. }) = self.by_id.remove(&stream) else { return };
        if let Some(name) = &name {
            self.by_name.remove(name);
        }
        self.deleted.insert(stream, (name.unwrap_or(key), kind));
    }

    /// The record that creates `stream` as `name`, whether or not the name was used before.
    #[must_use]
    pub fn creation(&self, name: &str, stream: StreamId) -> Record {
        self.creation_of_kind(name, stream, Kind::Plain)
    }

    /// Like [`Catalog::creation`], for any kind.
    #[must_use]
    pub fn creation_of_kind(&self, name: &str, stream: StreamId, kind: Kind) -> Record {
        let (mut key, mut attempt) = (name.to_owned(), 0);
        while self.by_key.contains_key(&key) {
            key = format!("__reused/{}.{attempt}", stream.0);
            attempt += 1;
        }
        Entry { key, name: Some(name.to_owned()), kind, stream, compression: None }.to_record()
    }

    /// The entry that deletes `stream`, if it is live.
    #[must_use]
    pub fn deletion(&self, stream: StreamId) -> Option<Entry> {
        Some(Entry {
            key: self.by_id.get(&stream)?.key.clone(),
            name: None,
            kind: Kind::Plain,
            stream,
            compression: None,
        })
    }

    /// The entry that changes the compression of `stream`, if it is live.
    #[must_use]
    pub fn compression_change(&self, stream: StreamId, compression: Compression) -> Option<Entry> {
        Some(Entry { compression: Some(compression), ..self.by_id.get(&stream)?.clone() })
    }

    /// How the stream's new blocks are stored. Snapshots are stored as their stream is.
    #[must_use]
    pub fn compression(&self, stream: StreamId) -> Compression {
        let setting = || {
            let entry = self.by_id.get(&stream)?;
            match entry.name.as_deref()?.strip_prefix(SNAPSHOT_PREFIX) {
                Some(id) if entry.kind == Kind::Internal => {
                    self.by_id.get(&StreamId(id.parse().ok()?))?.compression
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
            if expected.as_ref() == Some(entry) {
                return Ok(());
            }
            let detail = format!("stream {stream} does not exist with the catalog key {key:?}");
            return Err(Refusal::new(Code::UnknownStream, detail));
        };
        if let Some(id) = self.find(name) {
            let detail = format!("stream {name:?} already exists as {id}");
            return Err(Refusal::new(Code::StreamExists, detail));
        }
        if name != key && !self.by_key.contains_key(name) {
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
        let Entry { key, stream, .. } = entry;
        let detail = match (self.find_key(key), self.name(*stream)) {
            (Some(id), _) if self.is_deleted(id) => {
                format!("the catalog key {key:?} belongs to the deleted stream {id}")
            }
            (Some(id), _) => format!("stream {key:?} already exists as {id}"),
            (None, Some(name)) => format!("{stream} already exists with the name {name:?}"),
            (None, None) if self.is_deleted(*stream) => {
                format!("{stream} was deleted, and ids are never reused")
            }
            (None, None) => return Ok(()),
        };
        Err(Refusal::new(Code::StreamExists, detail))
    }

    /// The stream, live or deleted, that was created with this record key.
    #[must_use]
    pub fn find_key(&self, key: &str) -> Option<StreamId> {
        self.by_key.get(key).copied()
    }

    /// Whether the stream was deleted.
    #[must_use]
    pub fn is_deleted(&self, stream: StreamId) -> bool {
        self.deleted.contains_key(&stream)
    }

    /// The deleted streams with their former names, in the order of their ids.
    pub fn deleted(&self) -> impl Iterator<Item = (&str, StreamId)> {
        self.deleted.iter().map(|(stream, (name, _))| (name.as_str(), *stream))
    }

    /// The kind that a deleted stream had.
    #[must_use]
    pub fn deleted_kind(&self, stream: StreamId) -> Option<Kind> {
        Some(self.deleted.get(&stream)?.1)
    }

    /// The stream of a name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<StreamId> {
        self.by_name.get(name).copied()
    }

    /// The name of a stream.
    #[must_use]
    pub fn name(&self, stream: StreamId) -> Option<&str> {
        self.by_id.get(&stream)?.name.as_deref()
    }

    /// The kind of a stream.
    #[must_use]
    pub fn kind(&self, stream: StreamId) -> Option<Kind> {
        Some(self.by_id.get(&stream)?.kind)
    }

    /// The tables, in the order of their ids.
    pub fn tables(&self) -> impl Iterator<Item = StreamId> {
        self.by_id.values().filter(|entry| entry.kind == Kind::Table).map(|entry| entry.stream)
    }

    /// The stream that holds the snapshots of `stream`.
    #[must_use]
    pub fn snapshot_stream(&self, stream: StreamId) -> Option<StreamId> {
        self.find_internal(&snapshot_name(stream))
    }

    /// The internal streams that belong to `stream`, and are deleted with it.
    pub fn companions(&self, stream: StreamId) -> impl Iterator<Item = StreamId> + Clone {
        [snapshot_name(stream), import_name(stream), priority_name(stream), expiry_name(stream)]
            .into_iter()
            .filter_map(|name| self.find_internal(&name))
    }

    /// The internal stream with this name.
    pub fn find_internal(&self, name: &str) -> Option<StreamId> {
        self.find(name).filter(|stream| self.kind(*stream) == Some(Kind::Internal))
    }

    /// The companions of deleted streams. A compaction that races with the deletion leaves one.
    pub fn orphans(&self) -> impl Iterator<Item = StreamId> {
        self.deleted.keys().flat_map(|stream| self.companions(*stream))
    }

    /// Whether the stream is a live user stream or a system stream.
    #[must_use]
    pub fn contains(&self, stream: StreamId) -> bool {
        stream.is_system() || self.by_id.contains_key(&stream)
    }

    /// The smallest id above those of all streams, live or deleted; if there is none, the smallest unused id.
    #[must_use]
    pub fn next_id(&self) -> StreamId {
        let last = self.by_id.keys().next_back().max(self.deleted.keys().next_back());
        let first = last.and_then(|last| last.0.checked_add(1)).unwrap_or(StreamId::FIRST_USER.0);
        let is_unused = |id: &StreamId| !self.contains(*id) && !self.is_deleted(*id);
        (first..=u64::MAX).map(StreamId).find(is_unused).expect("there are more ids than streams")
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
        self.by_name.iter().map(|(name, stream)| (name.as_str(), *stream))
    }
}

#[cfg(test)]
mod tests;

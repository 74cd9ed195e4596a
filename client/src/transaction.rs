//! Builds a transaction and lays it out as a commit request.
//!
//! Records are encoded as they are added, so sealing copies nothing. The application chooses its conflict
//! keys, which must sort below `ff`. Keyed records can add conflict keys too, which sort by stream and then
//! by key:
//!
//! ```text
//! 's' <stream id, 8 bytes big-endian> <key>
//! 'e' 00 <stream id, 8 bytes big-endian>      the stream's end: see `Transaction::read_end`
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use common::message::{CommitKind, CommitRequest, SectionEntry};
use common::record::{Record, count_records};
use common::{
    Code, IdempotencyId, KeyRange, Knobs, RangeEnd, Ranges, Refusal, RequestId, StreamId, Version,
    transaction,
};

use crate::session::commit::merge::Group;
use crate::{Error, conflict_key};

const END: &[u8] = b"e\0";

fn end_key(stream: StreamId) -> Vec<u8> {
    [END, &stream.0.to_be_bytes()].concat()
}

/// The source of a transaction's idempotency id.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) enum IdChoice {
    /// The session generates a random id.
    #[default]
    Session,
    /// The caller's id, which may have been used before.
    Caller(IdempotencyId),
    /// The caller's id, which the caller guarantees to be unused.
    CallerFresh(IdempotencyId),
    /// Like `Caller`, after a lookup through this version.
    CallerUnused(IdempotencyId, Version),
    /// No id, so an unknown outcome cannot be resolved.
    None,
}

/// A transaction to commit: its read version, its read and write conflict ranges, and its records.
///
/// A transaction without reads is *blind*: it never conflicts and is never too old.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    read_version: Option<Version>,
    reads: KeyList,
    writes: KeyList,
    sections: Sections,
    id: IdChoice,
    repeat: Option<Repeat>,
    report_conflicts: bool,
    conflict_on_keys: bool,
    error: Option<Refusal>,
}

/// Tells whether a commit was a repeat; see [`Transaction::watch_repeat`].
#[derive(Clone, Debug, Default)]
pub struct Repeat(Arc<AtomicBool>);

impl Repeat {
    /// Whether the commit stored nothing, and returned the result of an earlier call with the same id.
    #[must_use]
    pub fn happened(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Records by stream. Most transactions write one stream, and so allocate no map.
#[derive(Clone, Debug, Default)]
struct Sections {
    lowest: Option<(StreamId, Records)>,
    others: BTreeMap<StreamId, Records>,
}

impl Sections {
    fn of(&mut self, stream: StreamId) -> &mut Records {
        self.others.extend(self.lowest.take_if(|(lowest, _)| stream < *lowest));
        match self.lowest.get_or_insert_with(|| (stream, Records::default())) {
            (lowest, records) if *lowest == stream => records,
            _ => self.others.entry(stream).or_default(),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Records {
    count: u32,
    /// The buffers from [`Transaction::append_encoded`], each preceded by the records encoded before it.
    pieces: Vec<Bytes>,
    tail: BytesMut,
    /// Concatenated.
    kafka_batches: Vec<u8>,
}

impl Transaction {
    /// An empty transaction.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the version at which the reads were made. Required if there are reads.
    pub const fn read_version(&mut self, version: Version) -> &mut Self {
        self.read_version = Some(version);
        self
    }

    /// Declares a read of the half-open range `begin..end`.
    pub fn read(&mut self, begin: &[u8], end: &[u8]) -> &mut Self {
        self.reads.push(begin, Some(end));
        self
    }

    /// Declares a read of one key.
    pub fn read_point(&mut self, key: &[u8]) -> &mut Self {
        self.reads.push(key, None);
        self
    }

    /// Declares a write of the half-open range `begin..end`.
    pub fn write(&mut self, begin: &[u8], end: &[u8]) -> &mut Self {
        self.writes.push(begin, Some(end));
        self
    }

    /// Declares a write of one key.
    pub fn write_point(&mut self, key: &[u8]) -> &mut Self {
        self.writes.push(key, None);
        self
    }

    /// The records so far for a stream.
    #[doc(hidden)]
    #[must_use]
    pub fn record_count_of(&self, stream: StreamId) -> u64 {
        let Sections { lowest, others } = &self.sections;
        let lowest = lowest.as_ref().filter(|(id, _)| *id == stream).map(|(_, records)| records);
        lowest.or(others.get(&stream)).map_or(0, |records| records.count.into())
    }

    pub(crate) fn section_count(&self) -> usize {
        usize::from(self.sections.lowest.is_some()) + self.sections.others.len()
    }

    /// Conflicts if the stream gets a record, or a [`Transaction::write_end`], after the read version. Nodes
    /// up to 0.3.0 notice records only once the cluster has run a Kafka gateway.
    pub fn read_end(&mut self, stream: StreamId) -> &mut Self {
        self.read_point(&end_key(stream)).read_point(&transaction::append_key(stream))
    }

    /// Declares an append to the stream, for [`Transaction::read_end`].
    pub fn write_end(&mut self, stream: StreamId) -> &mut Self {
        self.write_point(&end_key(stream))
    }

    /// Makes later calls of [`Transaction::put`] and [`Transaction::delete`] also declare a write of their
    /// key's [`conflict_key`].
    pub const fn conflict_on_keys(&mut self) -> &mut Self {
        self.conflict_on_keys = true;
        self
    }

    /// Appends an event to a stream.
    pub fn append(&mut self, stream: StreamId, value: impl Into<Bytes>) -> &mut Self {
        self.record(stream, &Record::append(value))
    }

    /// Adds a put, which sets the value of a key in a stream.
    pub fn put(
        &mut self,
        stream: StreamId,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> &mut Self {
        let record = Record::put(key, value);
        self.touch(stream, &record.key).record(stream, &record)
    }

    /// Adds a delete, which removes a key from a stream.
    pub fn delete(&mut self, stream: StreamId, key: impl Into<Bytes>) -> &mut Self {
        let record = Record::delete(key);
        self.touch(stream, &record.key).record(stream, &record)
    }

    fn touch(&mut self, stream: StreamId, key: &[u8]) -> &mut Self {
        if self.conflict_on_keys {
            self.writes.push(&conflict_key(stream, key), None);
        }
        self
    }

    /// Adds a record with all its fields to a stream.
    pub fn record(&mut self, stream: StreamId, record: &Record) -> &mut Self {
        if record.headers.len() > usize::from(u16::MAX)
            || record.headers.iter().any(|(name, _)| name.len() > usize::from(u16::MAX))
        {
            return self.fail(
                Code::LimitExceeded,
                "a record is limited to 65,535 headers, and a header name to 65,535 bytes",
            );
        }
        let records = self.sections.of(stream);
        record.encode(&mut records.tail);
        records.count += 1;
        self
    }

    /// Adds records that are encoded already, without copying them.
    pub fn append_encoded(&mut self, stream: StreamId, encoded: Bytes) -> &mut Self {
        let count = match count_records(&encoded) {
            Ok(count) => count,
            Err(error) => return self.fail(Code::Malformed, &format!("{stream}: {error}")),
        };
        let records = self.sections.of(stream);
        let before = records.tail.split().freeze();
        records.pieces.extend([before, encoded]);
        records.count += count;
        self
    }

    /// Sets the idempotency id. A principal commits at most once under it (I16) for `id_life_versions`. A
    /// repeat that writes to other streams fails with [`Code::IdReused`]. The id is looked up before the
    /// commit, which costs a round trip; see [`Transaction::fresh_idempotency_id`].
    pub const fn idempotency_id(&mut self, id: IdempotencyId) -> &mut Self {
        self.id = IdChoice::Caller(id);
        self
    }

    /// Sets an idempotency id that the caller knows to be unused, which saves the lookup.
    pub const fn fresh_idempotency_id(&mut self, id: IdempotencyId) -> &mut Self {
        self.id = IdChoice::CallerFresh(id);
        self
    }

    /// Like [`Transaction::idempotency_id`], for an id that is unused through a recent committed version.
    /// That saves a transaction without reads the lookup.
    #[doc(hidden)]
    pub const fn unused_idempotency_id(
        &mut self,
        id: IdempotencyId,
        through: Version,
    ) -> &mut Self {
        self.id = IdChoice::CallerUnused(id, through);
        self
    }

    /// Returns a flag to read once the commit has succeeded. Clones of the transaction share it.
    pub fn watch_repeat(&mut self) -> Repeat {
        self.repeat.insert(Repeat::default()).clone()
    }

    /// Omits the idempotency id. This is cheaper for the log, but a lost response ends in [`Error::Unknown`].
    pub const fn at_most_once(&mut self) -> &mut Self {
        self.id = IdChoice::None;
        self
    }

    /// Requests the indexes of the conflicting read ranges, if the commit conflicts.
    pub const fn report_conflicts(&mut self) -> &mut Self {
        self.report_conflicts = true;
        self
    }

    /// Whether there is nothing to commit. False after an invalid record, whose error the commit reports.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sections.lowest.is_none() && self.writes.bounds.is_empty() && self.error.is_none()
    }

    /// Offers the compressed batch that the stream's last records were translated from, for storage.
    #[doc(hidden)]
    pub fn offer_kafka_batch(&mut self, stream: StreamId, batch: &[u8]) {
        self.sections.of(stream).kafka_batches.extend_from_slice(batch);
    }

    fn fail(&mut self, code: Code, detail: &str) -> &mut Self {
        self.error.get_or_insert_with(|| Refusal::new(code, detail));
        self
    }

    /// Checks the limits that the proxy would check and lays the request out.
    pub(crate) fn seal(self, knobs: &Knobs) -> Result<Sealed, Error> {
        if let Some(refusal) = self.error {
            return Err(refusal.into());
        }
        if !self.reads.bounds.is_empty() && self.read_version.is_none() {
            return Err(Error::new(
                Code::Malformed,
                "a transaction with reads needs a read version",
            ));
        }
        // The proxy adds read ranges to writes of system streams. Those writes were decided at the read
        // version, so the session must not replace it with a later one.
        let is_of_system =
            self.sections.lowest.as_ref().is_some_and(|(stream, _)| stream.is_system());
        let pinned = !self.reads.bounds.is_empty() || is_of_system;
        let mut request = CommitRequest {
            read_version: self.read_version.unwrap_or_default(),
            report_conflicts: self.report_conflicts,
            reads: self.reads.seal(),
            writes: self.writes.seal(),
            ..CommitRequest::empty(CommitKind::User, RequestId::ZERO)
        };
        // The records were encoded or counted here, so only their size is left to check; ranges first.
        transaction::validate(&request, knobs)?;
        let mut kafka_batches = Vec::new();
        for (stream, records) in self.sections.lowest.into_iter().chain(self.sections.others) {
            if !stream.takes_records() {
                return Err(Error::new(
                    Code::SystemStream,
                    format!("{stream} is reserved for the system"),
                ));
            }
            let before = request.payload.len();
            records.pieces.into_iter().for_each(|piece| request.payload.push(piece));
            request.payload.push(records.tail.freeze());
            let bytes = u32::try_from(request.payload.len() - before).unwrap_or(u32::MAX);
            request.sections.push(SectionEntry { stream, record_count: records.count, bytes });
            if (1..bytes as usize).contains(&records.kafka_batches.len()) {
                kafka_batches.push((stream, Bytes::from(records.kafka_batches)));
            }
        }
        let bytes = transaction::request_bytes(&request);
        if bytes > knobs.transaction_bytes_max {
            let detail = format!(
                "the transaction has {bytes} bytes; transaction_bytes_max is {}",
                knobs.transaction_bytes_max
            );
            return Err(Error::new(Code::TransactionTooLarge, detail));
        }
        // The request must fit a frame.
        let offered_bytes: usize = kafka_batches.iter().map(|(_, of)| of.len()).sum();
        if bytes + offered_bytes as u64 > knobs.transaction_bytes_max {
            kafka_batches.clear();
        }
        let (id, repeat) = (self.id, self.repeat);
        Ok(Sealed { request, kafka_batches, id, repeat, pinned, bytes, group: None })
    }
}

/// A validated transaction, laid out as a request without request numbers.
#[derive(Clone, Debug)]
pub(crate) struct Sealed {
    pub(crate) request: CommitRequest,
    pub(crate) kafka_batches: Vec<(StreamId, Bytes)>,
    pub(crate) id: IdChoice,
    pub(crate) repeat: Option<Repeat>,
    /// Whether the session must keep the read version: the transaction has reads or writes a system stream.
    pub(crate) pinned: bool,
    pub(crate) bytes: u64,
    pub(crate) group: Option<Box<Group>>,
}

/// Ranges in insertion order: one buffer of keys, and the length of each range's begin and end.
#[derive(Clone, Debug, Default)]
struct KeyList {
    arena: Vec<u8>,
    bounds: Vec<(usize, Option<usize>)>,
}

impl KeyList {
    fn push(&mut self, begin: &[u8], end: Option<&[u8]>) {
        self.arena.extend_from_slice(begin);
        self.arena.extend_from_slice(end.unwrap_or_default());
        self.bounds.push((begin.len(), end.map(<[u8]>::len)));
    }

    /// Does not reject inverted ranges; the validation of the whole request does.
    fn seal(&self) -> Ranges {
        if self.bounds.is_empty() {
            return Ranges::default();
        }
        let mut rest: &[u8] = &self.arena;
        Ranges::from_ranges(self.bounds.iter().map(|(begin_bytes, end_bytes)| {
            let (begin, tail) = rest.split_at(*begin_bytes);
            let (end, tail) = tail.split_at(end_bytes.unwrap_or(0));
            rest = tail;
            let end = end_bytes.map_or(RangeEnd::Point, |_| RangeEnd::Before(end));
            KeyRange { begin, end }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conflict_key_end;

    fn code(build: impl FnOnce(&mut Transaction)) -> Code {
        let mut transaction = Transaction::new();
        build(&mut transaction);
        transaction.seal(&Knobs::small()).unwrap_err().code()
    }

    #[test]
    fn limits_have_the_proxys_codes() {
        let stream = StreamId(16);
        assert_eq!(
            code(|t| {
                t.append(stream, vec![0; 70 << 10]);
            }),
            Code::TransactionTooLarge
        );
        assert_eq!(
            code(|t| {
                t.write_point(&[0; 300]);
            }),
            Code::KeyTooLong
        );
        assert_eq!(
            code(|t| {
                t.write(b"b", b"a");
            }),
            Code::RangeInverted
        );
        assert_eq!(
            code(|t| {
                t.write_point(&[0xff, 1]);
            }),
            Code::SystemKey
        );
        assert_eq!(
            code(|t| {
                t.append(StreamId::IDS, "x");
            }),
            Code::SystemStream
        );
        assert_eq!(
            code(|t| {
                t.read_point(b"a");
            }),
            Code::Malformed
        );
        assert_eq!(
            code(|t| {
                t.append_encoded(stream, "x".into());
            }),
            Code::Malformed
        );
    }

    #[test]
    fn a_sealed_transaction_passes_the_proxys_check() {
        let (a, b) = (StreamId(16), StreamId(17));
        let mut encoded = BytesMut::new();
        Record::append("three").encode(&mut encoded);
        let mut transaction = Transaction::new();
        transaction.read_version(Version(5)).read(b"a", b"b").read_point(b"c").conflict_on_keys();
        transaction.put(b, "k", "v").append(a, "one").append(a, "two");
        transaction.append_encoded(a, encoded.freeze()).append(a, "four").delete(b, "k");
        let sealed = transaction.seal(&Knobs::small()).unwrap();
        transaction::validate(&sealed.request, &Knobs::small()).unwrap();
        let counts: Vec<_> =
            sealed.request.sections.iter().map(|s| (s.stream, s.record_count)).collect();
        assert_eq!(counts, [(a, 4), (b, 2)]);
        let key = conflict_key(b, b"k");
        assert!(sealed.request.writes.iter().all(|write| write == KeyRange::point(&key)));
        assert!(key < conflict_key_end(b) && conflict_key_end(a) <= key);
        assert!(sealed.pinned && sealed.request.reads.len() == 2);
    }
}

//! Encodes the audit record of a batch: each transaction's read version, ranges and verdict.
//!
//! `docs/src/audit.md` has the layout. Empty batches get a record too, so that the chain of versions shows
//! every missing one. The audit never refuses a transaction: those that do not fit are counted and omitted.

use bytes::{BufMut, Bytes, BytesMut};
use common::catalog::AUDIT;
use common::internal::put_varint;
use common::message::{CommitKind, CommitOutcome, LogState, PushBlock};
use common::packed::raw_bytes;
use common::record::{Op, SECTION_HEADER_BYTES, Section, encode_fields};
use common::wire::FRAME_BYTES_MAX;
use common::{
    AUDIT_BYTES_WHEN_FULL, Code, Cx, KeyRange, Knobs, LogBug, RangeEnd, Refusal, StreamId, Version,
};

use crate::Proxy;
use crate::batch::{Pair, Transaction};
use crate::cut::system_keys;

const FORMAT: u8 = 1;
const IN_LANE: u8 = 4;
/// More than a block's entries take in a frame and a segment footer, or in a message.
const BLOCK_OVERHEAD_BYTES: usize = 256;
/// The entry of a commit without ranges, which is all zeros.
const EMPTY_ENTRY_BYTES: usize = 13;
/// The typical size of a transaction's entry.
const ENTRY_BYTES_USUAL: usize = 128;

/// The fields of an audit record that describe the whole batch.
#[derive(Clone, Copy, Debug)]
struct Header {
    is_disk_full: bool,
    resolvers: usize,
    previous: Version,
    recovery_version: Version,
    window: u64,
    node: u64,
}

impl Proxy {
    /// Commits an empty batch as the epoch starts to serve: an epoch without any record looks unaudited.
    pub(crate) fn begin_audit(&mut self, cx: &mut Cx<'_>) {
        if cx.knobs.audit != 0 && !self.is_serving && !self.is_fenced && self.batches.is_empty() {
            self.open_batch(cx, Vec::new());
        }
    }

    /// Adds the audit block of the batch at index `place` to its other blocks.
    pub(crate) fn add_audit_block(
        &self,
        cx: &mut Cx<'_>,
        place: usize,
        pair: Pair,
        blocks: &mut Vec<(PushBlock, Bytes)>,
    ) {
        // Log servers take any block of an epoch as proof that the epoch was published, so the recovery
        // transaction must leave none. It has no ranges, and the next record leaves it out of the chain.
        if pair.version == self.plan.first_version {
            return;
        }
        let is_first = pair.previous == self.plan.first_version;
        let header = Header {
            is_disk_full: self.log_servers.iter().any(|server| server.state == LogState::Full),
            resolvers: self.plan.resolvers.len(),
            previous: if is_first { self.plan.recovery_version } else { pair.previous },
            recovery_version: self.plan.recovery_version,
            window: cx.knobs.life_versions,
            node: cx.me.node.0,
        };
        let mut room = room_bytes(cx.knobs, blocks);
        if header.is_disk_full {
            room = room.min(AUDIT_BYTES_WHEN_FULL as usize - BLOCK_OVERHEAD_BYTES);
        }
        let is_altered =
            cx.knobs.plants.is_active_in_log(LogBug::VerdictAltered) && cx.rng.chance(1, 20);
        let value = encode(header, &self.batches[place].transactions, room, is_altered);
        let at = blocks.partition_point(|(block, _)| block.stream < StreamId::AUDIT);
        blocks.insert(at, block(&value));
    }
}

/// Refuses a new stream that would hide the audit stream's name. Without audit, the name stays available.
pub(crate) fn refuse_name(knobs: &Knobs, transaction: &Transaction) -> Option<Refusal> {
    let mut names = transaction.definitions.iter().map(|entry| entry.name.as_deref());
    (knobs.audit != 0 && names.any(|name| name == Some(AUDIT)))
        .then(|| Refusal::new(Code::SystemStream, format!("{AUDIT} is reserved for the system")))
}

/// The bytes that the other blocks leave of the largest batch. `Knobs::check` ensures that it fits a segment.
fn room_bytes(knobs: &Knobs, blocks: &[(PushBlock, Bytes)]) -> usize {
    let batch_bytes = knobs.transaction_bytes_max.saturating_add(knobs.batch_bytes_max);
    let limit = batch_bytes.min(FRAME_BYTES_MAX as u64 * 7 / 8) as usize;
    // An old client may get the version uncompressed.
    let used: usize = blocks.iter().map(|(_, body)| raw_bytes(body) + BLOCK_OVERHEAD_BYTES).sum();
    limit.saturating_sub(used)
}

/// The header, and as many transactions as fit into `room` bytes with it.
fn encode(header: Header, transactions: &[Transaction], room: usize, is_altered: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity((transactions.len() + 1) * ENTRY_BYTES_USUAL);
    out.put_u8(FORMAT);
    out.put_u8(u8::from(header.is_disk_full));
    out.put_u16_le(u16::try_from(header.resolvers).expect("resolvers have 8-bit indexes"));
    out.put_u16_le(transactions.iter().map(Transaction::position_count).sum());
    for word in [header.previous.0, header.recovery_version.0, header.window, header.node] {
        out.put_u64_le(word);
    }
    for transaction in transactions {
        let (start, request) = (out.len(), &transaction.request);
        let verdict = verdict(transaction.failed.as_ref());
        out.put_u8(if is_altered { u8::from(verdict == 0) } else { verdict });
        out.put_u8(
            u8::from(request.kind == CommitKind::Fence) | request.lane.map_or(0, |_| IN_LANE),
        );
        out.put_u64_le(request.read_version.0);
        put_ranges(&mut out, request.reads.len(), request.reads.iter());
        put_ranges(&mut out, request.writes.len(), request.writes.iter());
        let keys = system_keys(transaction);
        put_ranges(&mut out, keys.ranges().count(), keys.ranges());
        // The first transaction of an append batch has the keys of all.
        out.put_bytes(0, usize::from(transaction.position_count() - 1) * EMPTY_ENTRY_BYTES);
        if out.len() > room {
            out.truncate(start);
            break;
        }
    }
    out
}

fn verdict(failed: Option<&CommitOutcome>) -> u8 {
    match failed {
        None => 0,
        Some(CommitOutcome::Conflict { .. }) => 1,
        Some(CommitOutcome::TooOld { .. }) => 2,
        Some(CommitOutcome::Refused(refusal)) if refusal.code() == Code::LaneBroken => 3,
        Some(CommitOutcome::Refused(refusal)) if refusal.code() == Code::FutureVersion => 4,
        Some(other) => unreachable!("{other:?} is no failure of a transaction with a version"),
    }
}

fn put_ranges<'a>(out: &mut Vec<u8>, count: usize, ranges: impl Iterator<Item = KeyRange<'a>>) {
    put_varint(out, count as u64);
    for KeyRange { begin, end } in ranges {
        put_varint(out, (begin.len() as u64) << 1 | u64::from(end != RangeEnd::Point));
        out.extend_from_slice(begin);
        if let RangeEnd::Before(end) = end {
            put_varint(out, end.len() as u64);
            out.extend_from_slice(end);
        }
    }
}

/// A block of one record with this value.
fn block(value: &[u8]) -> (PushBlock, Bytes) {
    let mut body = BytesMut::with_capacity(value.len() + BLOCK_OVERHEAD_BYTES);
    body.put_bytes(0, SECTION_HEADER_BYTES);
    encode_fields::<Bytes>(&mut body, Op::Append, None, (b"", value), &[]);
    let section = Section::header(0, 1, body.len() - SECTION_HEADER_BYTES);
    body[..SECTION_HEADER_BYTES].copy_from_slice(&section);
    let bytes = u32::try_from(body.len()).expect("a block below 4 GiB");
    let checksum = crc32c::crc32c(&body);
    (PushBlock { stream: StreamId::AUDIT, record_count: 1, bytes, checksum }, body.freeze())
}

#[cfg(test)]
mod tests {
    use common::message::{CommitRequest, LaneOrder};
    use common::{IdempotencyId, Incarnation, NodeId, Peer, Ranges, RequestId, Role};

    use super::*;
    use crate::admission::{Charge, lane_broken};

    #[test]
    fn records_are_encoded_as_in_the_fixture_of_format_1() {
        let point = |key: &[u8]| Ranges::from_ranges([KeyRange::point(key)]);
        let at = |read_version, kind| CommitRequest {
            read_version: Version(read_version),
            ..CommitRequest::empty(kind, RequestId(1))
        };
        let (id, version) = (Some(IdempotencyId([7; 16])), Version(3000));
        let reads = [KeyRange::point(b"a"), KeyRange::new(b"b", b"d").unwrap()];
        let (reads, writes) = (Ranges::from_ranges(reads), point(&[b'k'; 200]));
        let lane = Some(LaneOrder { lane: 1, sequence: 1 });
        let transactions = [
            (CommitRequest { id, reads, writes, ..at(2900, CommitKind::User) }, None),
            (
                CommitRequest { id, ..at(2900, CommitKind::Fence) },
                Some(CommitOutcome::Conflict { version, ranges: Vec::new() }),
            ),
            (
                CommitRequest { reads: point(b"a"), ..at(2000, CommitKind::User) },
                Some(CommitOutcome::TooOld { version }),
            ),
            (
                CommitRequest { lane, writes: point(b"a"), ..at(2900, CommitKind::User) },
                Some(lane_broken()),
            ),
            (
                CommitRequest { reads: point(b"a"), ..at(3000, CommitKind::User) },
                Some(CommitOutcome::Refused(Refusal::new(Code::FutureVersion, ""))),
            ),
            (CommitRequest { writes: point(&[b'x'; 900]), ..at(0, CommitKind::User) }, None),
        ];
        let transactions = transactions.map(|(request, failed)| Transaction {
            client: Peer { node: NodeId(9), incarnation: Incarnation(1) }.endpoint(Role::Client),
            request: Box::new(request),
            form: crate::batch::Form::Single,
            id_scope: common::IdScope::default(),
            arrived: common::Time::ZERO,
            charge: Charge::default(),
            definitions: Vec::new(),
            changes: Vec::new(),
            checked_at: Version::ZERO,
            failed,
            ordinals: Default::default(),
            prepared: None,
            is_throttled: false,
        });
        let header = Header {
            is_disk_full: true,
            resolvers: 4,
            previous: Version(2900),
            recovery_version: Version(1000),
            window: 500,
            node: 2,
        };
        let fixture = include_bytes!("../../tests/data/audit-format-1.bin");
        assert_eq!(encode(header, &transactions, 1000, false), fixture);
    }
}

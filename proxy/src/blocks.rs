//! Encodes a batch as one block per stream. All blocks share one buffer, except compressed ones.
//!
//! ```text
//!  buffer   | IDS block          | CATALOG block | s16 block                   | s17 block ...
//!           | section: t0's id   | section ...   | section of t0 | section of t2 |
//! ```
//!
//! The IDS block has a section for each committed user transaction with an idempotency id. The section holds
//! one put record, from which a client can learn where the transaction committed. The key is the 16 bytes of
//! the id. The value has this little-endian entry for each section of the request, in order:
//!
//! ```text
//! off  size  field
//!   0     8  stream
//!   8     4  ordinal   records of that stream in earlier sections of the batch: the block's first offset +
//!                      ordinal
//!  12     4  count     records of the section
//! ```
//!
//! A header names the id's [owner](common::IdScope), if it has one.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use common::catalog::Catalog;
use common::message::{CommitKind, PushBlock};
use common::packed::{Compression, pack, pack_zstd};
use common::record::{Record, SECTION_HEADER_BYTES, Section};
use common::{Cx, Knobs, Mark, StreamId};

use crate::batch::Transaction;

/// The typical size of an id's record, together with its separately encoded key and value.
const ID_BYTES_USUAL: usize = 128;
/// Smaller blocks gain too little from zstd.
const ZSTD_BYTES_MIN: usize = 200;

type Packer = fn(&[u8]) -> Option<Bytes>;

/// A section that is not yet copied into its block.
struct Piece {
    index: u16,
    record_count: u32,
    records: Bytes,
}

/// Lays out the blocks of all transactions that have not failed, ascending by stream, and notes each
/// section's ordinal in its transaction. Frees the requests' payloads.
pub(crate) fn assemble(
    cx: &mut Cx<'_>,
    catalog: &Catalog,
    transactions: &mut [Transaction],
) -> Vec<(PushBlock, Bytes)> {
    let mut streams: BTreeMap<StreamId, Vec<Piece>> = BTreeMap::new();
    let mut counts: BTreeMap<StreamId, u32> = BTreeMap::new();
    // The ids' keys, values and encoded records share one allocation.
    let mut ids = BytesMut::with_capacity(transactions.len() * ID_BYTES_USUAL);
    for (transaction, index) in transactions.iter_mut().zip(0_u16..) {
        let payload = core::mem::take(&mut transaction.request.payload);
        if transaction.failed.is_some() {
            continue;
        }
        let mut start = 0;
        for section in &transaction.request.sections {
            let bytes = section.bytes as usize;
            let records =
                payload.slice(start, bytes).expect("admission control has checked the sections");
            start += bytes;
            let count = counts.entry(section.stream).or_default();
            transaction.ordinals.push(*count);
            ids.put_u64_le(section.stream.0);
            ids.put_u32_le(*count);
            ids.put_u32_le(section.record_count);
            *count = count.checked_add(section.record_count).expect("fewer than 2^32 records");
            let piece = Piece { index, record_count: section.record_count, records };
            streams.entry(section.stream).or_default().push(piece);
        }
        assert_eq!(start, payload.len(), "the sections of {index} are its payload");
        let value = ids.split().freeze();
        if let (Some(id), CommitKind::User) = (transaction.request.id, transaction.request.kind) {
            ids.put_slice(&id.0);
            let key = ids.split().freeze();
            let headers = transaction.id_scope.to_headers();
            Record { headers, ..Record::put(key, value) }.encode(&mut ids);
            let piece = Piece { index, record_count: 1, records: ids.split().freeze() };
            streams.entry(StreamId::IDS).or_default().push(piece);
        }
    }
    lay_out(cx, catalog, &streams)
}

fn lay_out(
    cx: &mut Cx<'_>,
    catalog: &Catalog,
    streams: &BTreeMap<StreamId, Vec<Piece>>,
) -> Vec<(PushBlock, Bytes)> {
    let bytes_of = |pieces: &Vec<Piece>| -> usize {
        pieces.iter().map(|piece| SECTION_HEADER_BYTES + piece.records.len()).sum()
    };
    let knobs = cx.knobs;
    let packer_of = |stream, pieces| packer(knobs, catalog, stream, bytes_of(pieces));
    let plain = streams.iter().filter(|(stream, pieces)| packer_of(**stream, pieces).is_none());
    let mut shared = BytesMut::with_capacity(plain.map(|(_, pieces)| bytes_of(pieces)).sum());
    let mut blocks = Vec::with_capacity(streams.len());
    for (stream, pieces) in streams {
        let body = match packer_of(*stream, pieces) {
            None => concatenate(&mut shared, pieces),
            Some(pack) => {
                // In the shared buffer, the other blocks would keep these bytes in memory.
                let raw = concatenate(&mut BytesMut::with_capacity(bytes_of(pieces)), pieces);
                pack(&raw).inspect(|_| cx.mark(Mark::BlockPacked)).unwrap_or(raw)
            }
        };
        let record_count = pieces
            .iter()
            .try_fold(0_u32, |sum, piece| sum.checked_add(piece.record_count))
            .expect("a block has fewer than 2^32 records");
        let bytes = u32::try_from(body.len()).expect("a block below 4 GiB");
        let checksum = crc32c::crc32c(&body);
        blocks.push((PushBlock { stream: *stream, record_count, bytes, checksum }, body));
    }
    blocks
}

fn concatenate(buffer: &mut BytesMut, pieces: &[Piece]) -> Bytes {
    for Piece { index, record_count, records } in pieces {
        buffer.put_slice(&Section::header(*index, *record_count, records.len()));
        buffer.put_slice(records);
    }
    buffer.split().freeze()
}

/// System blocks stay uncompressed: they are small, and are read while a log opens.
fn packer(knobs: &Knobs, catalog: &Catalog, stream: StreamId, bytes: usize) -> Option<Packer> {
    if bytes >= ZSTD_BYTES_MIN && catalog.compression(stream) == Compression::Zstd {
        return Some(pack_zstd);
    }
    let is_large = (1..=bytes as u64).contains(&knobs.packed_block_bytes_min);
    (is_large && !stream.is_system()).then_some(pack)
}

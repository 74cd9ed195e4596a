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
//! A header names the id's [owner](common::IdScope), if it has one. A client's batch has one such record,
//! at the index of its first transaction.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use common::catalog::Catalog;
use common::internal::pack_kafka;
use common::message::{CommitKind, PushBlock};
use common::packed::{Compression, pack, pack_zstd};
use common::record::{Op, SECTION_HEADER_BYTES, Section, encode_fields};
use common::{Cx, Knobs, Mark, Payload, StreamId};

use crate::batch::{Transaction, with_indexes};

/// The size of an id's record, for one section and without an owner.
const ID_BYTES_USUAL: usize = 56;
/// Smaller blocks gain too little from zstd.
const ZSTD_BYTES_MIN: usize = 200;

type Packer = fn(&[u8]) -> Option<Bytes>;

/// The sections of one stream, before they are copied together.
#[derive(Default)]
struct Block<'a> {
    sections: Vec<([u8; SECTION_HEADER_BYTES], &'a [u8])>,
    /// Of the sections that came with some.
    kafka_batches: Vec<Bytes>,
    record_count: u32,
    bytes: usize,
}

/// Lays out the blocks of all transactions that have not failed, ascending by stream, and notes each
/// section's ordinal in its transaction. Frees their payloads.
pub(crate) fn assemble(
    cx: &mut Cx<'_>,
    catalog: &Catalog,
    transactions: &mut [Transaction],
) -> Vec<(PushBlock, Bytes)> {
    let payloads = transactions.iter_mut().map(|of| match of.failed {
        None => core::mem::take(&mut of.request.payload),
        Some(_) => Payload::new(),
    });
    let payloads = Vec::from_iter(payloads);
    let payloads = Vec::from_iter(payloads.iter().map(Payload::to_slice));
    let mut streams = BTreeMap::<StreamId, Block<'_>>::new();
    let mut ids = BytesMut::with_capacity(transactions.len() * ID_BYTES_USUAL);
    let (mut id_ranges, mut value) = (Vec::with_capacity(transactions.len()), Vec::new());
    for ((index, transaction), payload) in with_indexes(transactions).zip(&payloads) {
        if transaction.failed.is_some() {
            continue;
        }
        let mut rest = &payload[..];
        transaction.ordinals.reserve(transaction.request.sections.len());
        value.clear();
        for (number, section) in transaction.request.sections.iter().enumerate() {
            let records = rest
                .split_off(..section.bytes as usize)
                .expect("admission control has checked the sections");
            let block = streams.entry(section.stream).or_default();
            transaction.ordinals.push(block.record_count);
            value.put_u64_le(section.stream.0);
            value.put_u32_le(block.record_count);
            value.put_u32_le(section.record_count);
            block.add(index + transaction.form.index_of(number), section.record_count, records);
            block.kafka_batches.extend(transaction.form.kafka_batches(section.stream));
        }
        assert!(rest.is_empty(), "the sections of {index} are its payload");
        if let (Some(id), CommitKind::User) = (transaction.request.id, transaction.request.kind) {
            let (start, headers) = (ids.len(), transaction.id_scope.to_headers());
            encode_fields(&mut ids, Op::Put, None, (&id.0, &value), &headers);
            id_ranges.push((index, start..ids.len()));
        }
    }
    for (index, range) in id_ranges {
        streams.entry(StreamId::IDS).or_default().add(index, 1, &ids[range]);
    }
    lay_out(cx, catalog, &streams)
}

fn lay_out(
    cx: &mut Cx<'_>,
    catalog: &Catalog,
    streams: &BTreeMap<StreamId, Block<'_>>,
) -> Vec<(PushBlock, Bytes)> {
    let knobs = cx.knobs;
    let plain = streams
        .iter()
        .filter(|(stream, block)| packer(knobs, catalog, **stream, block.bytes).is_none());
    let mut shared = BytesMut::with_capacity(plain.map(|(_, block)| block.bytes).sum());
    let mut blocks = Vec::with_capacity(streams.len());
    for (&stream, block) in streams {
        let body = match packer(knobs, catalog, stream, block.bytes) {
            None => block.copy_to(&mut shared),
            Some(pack) => {
                // In the shared buffer, the other blocks would keep these bytes in memory.
                let raw = block.copy_to(&mut BytesMut::with_capacity(block.bytes));
                let packed = block.pack_as_produced(cx, &raw).or_else(|| pack(&raw));
                packed.inspect(|_| cx.mark(Mark::BlockPacked)).unwrap_or(raw)
            }
        };
        let bytes = u32::try_from(body.len()).expect("a block below 4 GiB");
        let (record_count, checksum) = (block.record_count, crc32c::crc32c(&body));
        blocks.push((PushBlock { stream, record_count, bytes, checksum }, body));
    }
    blocks
}

impl<'a> Block<'a> {
    fn add(&mut self, index: u16, record_count: u32, records: &'a [u8]) {
        self.sections.push((Section::header(index, record_count, records.len()), records));
        self.record_count =
            self.record_count.checked_add(record_count).expect("fewer than 2^32 records");
        self.bytes += SECTION_HEADER_BYTES + records.len();
    }

    fn pack_as_produced(&self, cx: &mut Cx<'_>, raw: &Bytes) -> Option<Bytes> {
        let is_large = (1..=self.bytes as u64).contains(&cx.knobs.kafka_block_bytes_min);
        if !is_large || self.kafka_batches.is_empty() {
            return None;
        }
        pack_kafka(raw, &self.kafka_batches).inspect(|_| cx.mark(Mark::KafkaBatchesStored))
    }

    fn copy_to(&self, buffer: &mut BytesMut) -> Bytes {
        for (header, records) in &self.sections {
            buffer.extend_from_slice(header);
            buffer.extend_from_slice(records);
        }
        buffer.split().freeze()
    }
}

/// System blocks stay uncompressed: they are small, and are read while a log opens.
fn packer(knobs: &Knobs, catalog: &Catalog, stream: StreamId, bytes: usize) -> Option<Packer> {
    if bytes >= ZSTD_BYTES_MIN && catalog.compression(stream) == Compression::Zstd {
        return Some(pack_zstd);
    }
    let is_large = (1..=bytes as u64).contains(&knobs.packed_block_bytes_min);
    (is_large && !stream.is_system()).then_some(pack)
}

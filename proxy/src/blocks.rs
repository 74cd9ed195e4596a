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

mod compress;
mod job;

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use common::catalog::Catalog;
use common::internal::has_kafka_batches;
use common::message::{CommitKind, PushBlock, SectionEntry};
use common::record::{Op, SECTION_HEADER_BYTES, Section, encode_fields};
use common::{Knobs, Mark, StreamId};

pub(crate) use self::compress::CompressedBlocks;
use self::compress::{Body, Codec};
pub(crate) use self::job::Blocks;
pub use self::job::{BatchId, BlockJob, BuiltBlocks};
use crate::batch::{Form, Transaction, with_indexes};

/// The size of an id's record, for one section and without an owner.
const ID_BYTES_USUAL: usize = 56;

/// The sections of a batch, by stream. Making it takes no time for each record.
#[derive(Debug)]
pub(crate) struct Layout {
    streams: Vec<(StreamId, Block, Option<Codec>)>,
    compressed: CompressedBlocks,
}

/// The blocks of a batch, ascending by stream.
#[derive(Clone, Debug)]
pub(crate) struct Built {
    pub(crate) blocks: Vec<(PushBlock, Bytes)>,
    pub(crate) marks: Vec<Mark>,
}

/// The sections of one stream, before they are copied together.
#[derive(Debug, Default)]
struct Block {
    sections: Vec<([u8; SECTION_HEADER_BYTES], Bytes)>,
    /// Of the sections that came with some.
    kafka_batches: Vec<Bytes>,
    record_count: u32,
    bytes: usize,
}

impl Layout {
    /// Takes the payloads of all transactions that have not failed, and notes each section's ordinal in its
    /// transaction.
    fn of(knobs: &Knobs, catalog: &Catalog, transactions: &mut [Transaction]) -> Self {
        let compressed = match transactions {
            [Transaction { prepared: Some(of), failed: None, .. }] => {
                core::mem::take(&mut of.blocks)
            }
            _ => CompressedBlocks::default(),
        };
        let mut streams = BTreeMap::<StreamId, Block>::new();
        let mut ids = BytesMut::with_capacity(transactions.len() * ID_BYTES_USUAL);
        let mut value = Vec::new();
        for (index, transaction) in with_indexes(transactions) {
            let Transaction { request, form, ordinals, id_scope, failed: None, .. } = transaction
            else {
                continue;
            };
            let payload = core::mem::take(&mut request.payload).contiguous();
            ordinals.reserve(request.sections.len());
            value.clear();
            let note_ordinal = |section: &SectionEntry, ordinal| {
                ordinals.push(ordinal);
                value.put_u64_le(section.stream.0);
                value.put_u32_le(ordinal);
                value.put_u32_le(section.record_count);
            };
            add_sections(&mut streams, index, (&request.sections, payload), form, note_ordinal);
            if let (Some(id), CommitKind::User) = (request.id, request.kind) {
                encode_fields(&mut ids, Op::Put, None, (&id.0, &value), &id_scope.to_headers());
                streams.entry(StreamId::IDS).or_default().add(index, 1, ids.split().freeze());
            }
        }
        let with_codec = |(stream, block): (StreamId, Block)| {
            let codec = Codec::of(knobs, catalog, stream, block.bytes);
            (stream, block, codec)
        };
        Self { streams: streams.into_iter().map(with_codec).collect(), compressed }
    }

    fn build(mut self, knobs: &Knobs) -> Built {
        let plain = self.streams.iter().filter(|(.., codec)| codec.is_none());
        let mut shared = BytesMut::with_capacity(plain.map(|(_, block, _)| block.bytes).sum());
        let mut built = Built { blocks: Vec::with_capacity(self.streams.len()), marks: Vec::new() };
        for (stream, block, codec) in self.streams {
            let compress = |codec| self.compressed.take_or_compress(knobs, stream, (&block, codec));
            let body = match codec.map(compress) {
                None => block.copy_to(&mut shared),
                Some(Body::Smaller(body)) => {
                    built
                        .marks
                        .extend(has_kafka_batches(&body).then_some(Mark::KafkaBatchesStored));
                    built.marks.push(Mark::BlockPacked);
                    body
                }
                Some(Body::Raw(body)) => body,
            };
            let bytes = u32::try_from(body.len()).expect("a block below 4 GiB");
            let (record_count, checksum) = (block.record_count, crc32c::crc32c(&body));
            built.blocks.push((PushBlock { stream, record_count, bytes, checksum }, body));
        }
        built
    }

    fn bytes(&self) -> u64 {
        self.streams.iter().map(|(_, block, _)| block.bytes as u64).sum()
    }
}

/// Adds the sections of the transaction at `index`, and reports each one's ordinal.
fn add_sections(
    streams: &mut BTreeMap<StreamId, Block>,
    index: u16,
    (sections, mut payload): (&[SectionEntry], Bytes),
    form: &Form,
    mut note_ordinal: impl FnMut(&SectionEntry, u32),
) {
    for (number, section) in sections.iter().enumerate() {
        // Admission control has checked the sizes.
        let records = payload.split_to(section.bytes as usize);
        let block = streams.entry(section.stream).or_default();
        note_ordinal(section, block.record_count);
        block.add(index + form.index_of(number), section.record_count, records);
        block.kafka_batches.extend(form.kafka_batches(section.stream));
    }
    assert!(payload.is_empty(), "the sections of {index} are its payload");
}

impl Block {
    fn add(&mut self, index: u16, record_count: u32, records: Bytes) {
        self.record_count =
            self.record_count.checked_add(record_count).expect("fewer than 2^32 records");
        self.bytes += SECTION_HEADER_BYTES + records.len();
        self.sections.push((Section::header(index, record_count, records.len()), records));
    }

    /// In a buffer of its own, which the other blocks do not keep in memory.
    fn to_bytes(&self) -> Bytes {
        self.copy_to(&mut BytesMut::with_capacity(self.bytes))
    }

    fn copy_to(&self, buffer: &mut BytesMut) -> Bytes {
        for (header, records) in &self.sections {
            buffer.extend_from_slice(header);
            buffer.extend_from_slice(records);
        }
        buffer.split().freeze()
    }
}

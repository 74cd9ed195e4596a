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

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use common::catalog::Catalog;
use common::internal::has_kafka_batches;
use common::message::{CommitKind, PushBlock, SectionEntry};
use common::record::{Op, SECTION_HEADER_BYTES, Section, encode_fields};
use common::{Cx, Mark, Payload, StreamId};

pub(crate) use self::compress::CompressedBlocks;
use self::compress::{Body, Codec};
use crate::batch::{Form, Transaction, with_indexes};

/// The size of an id's record, for one section and without an owner.
const ID_BYTES_USUAL: usize = 56;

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
    let compressed = match transactions {
        [Transaction { prepared: Some(of), failed: None, .. }] => core::mem::take(&mut of.blocks),
        _ => CompressedBlocks::default(),
    };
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
        let Transaction { request, form, ordinals, .. } = &mut *transaction;
        ordinals.reserve(request.sections.len());
        value.clear();
        add_sections(
            &mut streams,
            index,
            (&request.sections, payload),
            form,
            |section, ordinal| {
                ordinals.push(ordinal);
                value.put_u64_le(section.stream.0);
                value.put_u32_le(ordinal);
                value.put_u32_le(section.record_count);
            },
        );
        if let (Some(id), CommitKind::User) = (transaction.request.id, transaction.request.kind) {
            let (start, headers) = (ids.len(), transaction.id_scope.to_headers());
            encode_fields(&mut ids, Op::Put, None, (&id.0, &value), &headers);
            id_ranges.push((index, start..ids.len()));
        }
    }
    for (index, range) in id_ranges {
        streams.entry(StreamId::IDS).or_default().add(index, 1, &ids[range]);
    }
    lay_out(cx, catalog, &streams, compressed)
}

/// Adds the sections of the transaction at `index`, and reports each one's ordinal.
fn add_sections<'a>(
    streams: &mut BTreeMap<StreamId, Block<'a>>,
    index: u16,
    (sections, mut payload): (&[SectionEntry], &'a [u8]),
    form: &Form,
    mut note_ordinal: impl FnMut(&SectionEntry, u32),
) {
    for (number, section) in sections.iter().enumerate() {
        let records = payload
            .split_off(..section.bytes as usize)
            .expect("admission control has checked the sections");
        let block = streams.entry(section.stream).or_default();
        note_ordinal(section, block.record_count);
        block.add(index + form.index_of(number), section.record_count, records);
        block.kafka_batches.extend(form.kafka_batches(section.stream));
    }
    assert!(payload.is_empty(), "the sections of {index} are its payload");
}

fn lay_out(
    cx: &mut Cx<'_>,
    catalog: &Catalog,
    streams: &BTreeMap<StreamId, Block<'_>>,
    mut compressed: CompressedBlocks,
) -> Vec<(PushBlock, Bytes)> {
    let knobs = cx.knobs;
    let plain = streams
        .iter()
        .filter(|(stream, block)| Codec::of(knobs, catalog, **stream, block.bytes).is_none());
    let mut shared = BytesMut::with_capacity(plain.map(|(_, block)| block.bytes).sum());
    let mut blocks = Vec::with_capacity(streams.len());
    for (&stream, block) in streams {
        let body = match Codec::of(knobs, catalog, stream, block.bytes) {
            None => block.copy_to(&mut shared),
            Some(codec) => match compressed.take_or_compress(knobs, stream, (block, codec)) {
                Body::Smaller(body) => {
                    if has_kafka_batches(&body) {
                        cx.mark(Mark::KafkaBatchesStored);
                    }
                    cx.mark(Mark::BlockPacked);
                    body
                }
                Body::Raw(body) => body,
            },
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

//! Block codec 3: the batches of Kafka producers, compressed as they were sent.
//!
//! ```text
//! | header | event times, optional | section* | u32 crc32c of the decompressed block |
//! ```
//!
//! A section has batches in place of its records. Kafka consumers get those, and other readers translate
//! them. The checksum proves that this gives the records which the proxy has checked.

use bytes::{BufMut, Bytes, BytesMut};

use super::{HEADER_BYTES, KAFKA, codec_of, event_times, with_header};
use crate::data::kafka_batch;
use crate::record::{SECTION_HEADER_BYTES, Section, unpacked_sections};

const CHECKSUM_BYTES: usize = 4;

/// Replaces the records of each section with the batches that they were translated from. `None` if those do
/// not have all records, or are not smaller.
#[must_use]
pub fn pack_kafka(body: &Bytes, batches: &[Bytes]) -> Option<Bytes> {
    let sections = unpacked_sections(body).ok().filter(|all| all.len() == batches.len())?;
    let mut packed = event_times::encode(body);
    for (section, batches) in sections.iter().zip(batches) {
        let counts = kafka_batch::split(batches.clone()).map(|of| kafka_batch::record_count(&of));
        if counts.sum::<u64>() != u64::from(section.record_count) {
            return None;
        }
        packed.put_slice(&Section::header(section.index, section.record_count, batches.len()));
        packed.put_slice(batches);
    }
    packed.put_u32_le(crc32c::crc32c(body));
    with_header(KAFKA, body, &packed)
}

/// Whether a body has this codec, which releases through 0.3.0 cannot read.
#[must_use]
pub fn has_kafka_batches(body: &[u8]) -> bool {
    codec_of(body) == Some(KAFKA)
}

/// The batches of a body, in order; none if it has another codec.
pub fn kafka_batches(body: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    stored_sections(body).into_iter().flatten().flat_map(|of| kafka_batch::split(of.records))
}

pub(super) fn unpack(body: &Bytes, raw_bytes: usize) -> Option<Vec<u8>> {
    let mut raw = BytesMut::with_capacity(raw_bytes);
    for Section { index, record_count, records } in stored_sections(body)? {
        raw.put_bytes(0, SECTION_HEADER_BYTES);
        let start = raw.len();
        kafka_batch::split(records)
            .try_for_each(|batch| kafka_batch::translate(&batch, &mut raw, raw_bytes))?;
        let header = Section::header(index, record_count, raw.len() - start);
        raw[start - SECTION_HEADER_BYTES..start].copy_from_slice(&header);
    }
    body.ends_with(&crc32c::crc32c(&raw).to_le_bytes()).then(|| raw.into())
}

fn stored_sections(body: &Bytes) -> Option<Vec<Section>> {
    let rest = body.get(HEADER_BYTES..).filter(|_| has_kafka_batches(body))?;
    let rest = event_times::split(rest).map_or(rest, |(_, rest)| rest);
    let (sections, _) = rest.split_last_chunk::<CHECKSUM_BYTES>()?;
    unpacked_sections(&body.slice_ref(sections)).ok()
}

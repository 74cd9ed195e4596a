//! A complete batch of a Fetch response, from a [`BatchWriter`](super::BatchWriter) or from its producer.

use core::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use common::Offset;
use common::internal::kafka_batch::{self, CODEC_BITS, COUNT_START};

use super::{CHECKSUM_END, Codec, HEADER_BYTES, LENGTH_END};

/// Smaller batches gain too little from compression.
const COMPRESSED_BYTES_MIN: usize = 256;
const LAST_DELTA_START: usize = 23;
const MAX_TIMESTAMP_START: usize = 35;

#[derive(Clone)]
pub(crate) struct FetchedBatch(pub(crate) Bytes);

/// A produced batch whose records can be sent to consumers as they are.
#[derive(Clone, Copy)]
pub(crate) struct Verbatim<'a> {
    pub(super) batch: &'a [u8],
    /// From the records, because some producers leave the header's field unset.
    pub(super) max_ms: i64,
}

impl FetchedBatch {
    /// Splits a writer's output.
    pub(crate) fn split(batches: Bytes) -> impl Iterator<Item = Self> {
        kafka_batch::split(batches).map(Self)
    }

    /// A copy of a batch of the log, with the two fields that its checksum does not cover.
    pub(crate) fn from_stored(stored: &[u8], base_offset: Offset, leader_epoch: i32) -> Self {
        let mut out = stored.to_vec();
        (&mut out[..]).put_u64(base_offset.0);
        (&mut out[LENGTH_END..]).put_i32(leader_epoch);
        Self(out.into())
    }

    /// Replaces the base offset of each batch, which its checksum does not cover.
    pub(crate) fn map_base_offsets(batches: Bytes, map: impl Fn(Offset) -> i64) -> Bytes {
        let (mut batches, mut start) = (BytesMut::from(batches), 0);
        while let Some(mut header) = batches.get(start..start + LENGTH_END) {
            let (base, length) = (Offset(header.get_u64()), header.get_u32() as usize);
            (&mut batches[start..]).put_i64(map(base));
            start += LENGTH_END + length;
        }
        batches.freeze()
    }

    /// `None` if it does not pay.
    pub(crate) fn compress(&self, codec: Codec) -> Option<Self> {
        if codec == Codec::Uncompressed || self.0.len() < COMPRESSED_BYTES_MIN {
            return None;
        }
        let (header, records) = self.0.split_at(HEADER_BYTES);
        let mut out = [header, &codec.compress(records).ok()?].concat();
        out[CHECKSUM_END + 1] |= codec as u8;
        (out.len() < self.0.len()).then(|| Self::seal(out))
    }

    pub(crate) fn offsets(&self) -> Range<Offset> {
        let base = Offset((&self.0[..]).get_u64());
        base..base.plus(self.field(LAST_DELTA_START) + 1)
    }

    /// Whether compaction has removed records from it.
    pub(crate) fn has_gaps(&self) -> bool {
        self.field(COUNT_START) <= self.field(LAST_DELTA_START)
    }

    fn field(&self, start: usize) -> u64 {
        (&self.0[start..]).get_u32().into()
    }

    /// Sets the length and the checksum.
    fn seal(mut out: Vec<u8>) -> Self {
        let (length, checksum) = (out.len() - LENGTH_END, crc32c::crc32c(&out[CHECKSUM_END..]));
        (&mut out[LENGTH_END - 4..]).put_u32(length as u32);
        (&mut out[CHECKSUM_END - 4..]).put_u32(checksum);
        Self(out.into())
    }
}

impl Verbatim<'_> {
    /// A copy, with the header that a writer would give it.
    pub(crate) fn at(self, base_offset: Offset, leader_epoch: i32) -> FetchedBatch {
        let mut out = self.batch.to_vec();
        let attributes = (&out[CHECKSUM_END..]).get_u16();
        (&mut out[..]).put_u64(base_offset.0);
        (&mut out[LENGTH_END..]).put_i32(leader_epoch);
        (&mut out[CHECKSUM_END..]).put_u16(attributes & CODEC_BITS);
        let mut fields = &mut out[MAX_TIMESTAMP_START..COUNT_START];
        fields.put_i64(self.max_ms);
        // Producer id, epoch and sequence are -1.
        fields.fill(0xff);
        FetchedBatch::seal(out)
    }
}

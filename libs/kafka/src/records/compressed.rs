//! Compresses the batches of a Fetch response. Consumers at the end of a partition get equal batches, which
//! are compressed once.

use core::cell::RefCell;
use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use common::StreamId;

use super::{CHECKSUM_END, Codec, HEADER_BYTES, LENGTH_END};

/// The cache is emptied when it reaches this size.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// Smaller batches gain too little.
const BATCH_BYTES_MIN: usize = 256;

#[derive(Default)]
pub(crate) struct CompressedBatches(RefCell<Cache>);

#[derive(Default)]
struct Cache {
    batches: BTreeMap<Key, Bytes>,
    bytes: usize,
}

/// The header has the offsets, count, length and checksum of the records, and a stored record never changes.
type Key = (StreamId, Codec, [u8; HEADER_BYTES]);

impl CompressedBatches {
    /// `batches` are the output of a [`BatchWriter`](super::BatchWriter).
    pub(crate) fn compress(&self, stream: StreamId, codec: Codec, mut batches: Bytes) -> Bytes {
        if codec == Codec::Uncompressed {
            return batches;
        }
        let mut out = Vec::new();
        while let Some(&header) = batches.first_chunk::<HEADER_BYTES>() {
            let batch =
                batches.split_to(LENGTH_END + (&header[LENGTH_END - 4..]).get_u32() as usize);
            let compressed = self.0.borrow_mut().compress((stream, codec, header), &batch);
            out.extend_from_slice(&compressed.unwrap_or(batch));
        }
        out.into()
    }
}

impl Cache {
    /// `None` if it does not pay.
    fn compress(&mut self, key @ (_, codec, header): Key, batch: &[u8]) -> Option<Bytes> {
        if batch.len() < BATCH_BYTES_MIN {
            return None;
        }
        if let Some(cached) = self.batches.get(&key) {
            return Some(cached.clone());
        }
        let mut out = [&header[..], &codec.compress(&batch[HEADER_BYTES..]).ok()?].concat();
        if out.len() >= batch.len() {
            return None;
        }
        out[CHECKSUM_END + 1] |= codec as u8;
        let (length, checksum) = (out.len() - LENGTH_END, crc32c::crc32c(&out[CHECKSUM_END..]));
        (&mut out[LENGTH_END - 4..]).put_u32(length as u32);
        (&mut out[CHECKSUM_END - 4..]).put_u32(checksum);

        let out = Bytes::from(out);
        self.batches.insert(key, out.clone());
        self.bytes += out.len() + 2 * size_of::<(Key, Bytes)>();
        if self.bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }
        Some(out)
    }
}

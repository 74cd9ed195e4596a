//! Compressed ("packed") blocks: all sections of a block, compressed together.
//!
//! ```text
//! off  size  field
//!   0     2  marker      ffff: no section has that index, as a batch has fewer transactions
//!   2     2  codec       1 = an LZ4 block, 2 = zstd frames, 3 = Kafka's batches
//!   4     4  raw bytes   of the sections
//!   8     -  the sections, compressed
//! ```
//!
//! Little-endian. The proxy compresses a block if that pays off. Log servers store, copy and checksum the
//! compressed bytes. Only code that reads records decompresses them, through
//! [`sections`](crate::record::sections).

pub(crate) mod event_times;
pub(crate) mod kafka;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::record_error::RecordError;

const MARKER: u16 = 0xffff;
const LZ4: u16 = 1;
const ZSTD: u16 = 2;
const KAFKA: u16 = 3;
/// The proxy compresses on the commit path. Higher levels gain little on records.
const ZSTD_LEVEL: i32 = 1;
/// A block fits a frame before it is compressed.
const RAW_BYTES_MAX: usize = 64 << 20;
const HEADER_BYTES: usize = 8;
/// The maximum expansion factor of an LZ4 block: one length byte stands for 255 bytes.
const GROWTH_MAX: usize = 255;

/// How a stream's new blocks are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
#[non_exhaustive]
pub enum Compression {
    /// Uncompressed, unless the knob `packed_block_bytes_min` applies.
    #[default]
    None,
    /// Compressed with zstd.
    Zstd,
}

impl Compression {
    /// The name in the catalog and in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Zstd => "zstd",
        }
    }

    /// The inverse of [`Compression::name`].
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        [Self::None, Self::Zstd].into_iter().find(|known| known.name().as_bytes() == name)
    }
}

/// A block's body compressed with LZ4; `None` if that is not smaller.
#[must_use]
pub fn pack(body: &[u8]) -> Option<Bytes> {
    with_header(LZ4, body, &lz4_flex::block::compress(body))
}

/// A block's body compressed with zstd; `None` if that is not smaller.
#[must_use]
pub fn pack_zstd(body: &[u8]) -> Option<Bytes> {
    let frames = [event_times::encode(body), zstd::bulk::compress(body, ZSTD_LEVEL).ok()?];
    with_header(ZSTD, body, &frames.concat())
}

/// Copies, so that a long-lived block does not keep the codec's worst-case buffer allocated.
fn with_header(codec: u16, body: &[u8], compressed: &[u8]) -> Option<Bytes> {
    let bytes = HEADER_BYTES + compressed.len();
    (bytes < body.len() && body.len() <= RAW_BYTES_MAX).then(|| {
        let mut packed = BytesMut::with_capacity(bytes);
        packed.put_u16_le(MARKER);
        packed.put_u16_le(codec);
        packed.put_u32_le(body.len() as u32);
        packed.put_slice(compressed);
        packed.freeze()
    })
}

/// Whether a body is compressed with zstd, which releases before 0.3.0 cannot read.
#[must_use]
pub fn is_zstd(body: &[u8]) -> bool {
    codec_of(body) == Some(ZSTD)
}

fn codec_of(body: &[u8]) -> Option<u16> {
    body.strip_prefix(&MARKER.to_le_bytes())?.try_get_u16_le().ok()
}

/// Whether a body is compressed.
#[must_use]
pub fn is_packed(body: &[u8]) -> bool {
    body.starts_with(&MARKER.to_le_bytes())
}

/// The decompressed size that a body declares; 0 if it is not compressed.
#[must_use]
pub fn unpacked_bytes(body: &[u8]) -> u64 {
    match body.get(4..HEADER_BYTES) {
        Some(mut raw_bytes) if is_packed(body) => u64::from(raw_bytes.get_u32_le()),
        _ => 0,
    }
}

/// The size of a body's sections, whether or not it is compressed.
#[must_use]
pub fn raw_bytes(body: &[u8]) -> usize {
    body.len().max(unpacked_bytes(body) as usize)
}

/// Decompresses a body into its encoded sections.
///
/// # Errors
/// [`RecordError`] if the body is not valid in its codec.
pub(crate) fn unpack(body: &Bytes) -> Result<Bytes, RecordError> {
    let bad = |what| RecordError { at: 0, what };
    let mut rest = body.clone();
    if rest.len() < HEADER_BYTES {
        return Err(bad("a compressed block is truncated"));
    }
    let (marker, codec, raw_bytes) = (rest.get_u16_le(), rest.get_u16_le(), rest.get_u32_le());
    assert_eq!(marker, MARKER, "the caller has looked at it");
    let raw_bytes = raw_bytes as usize;
    let raw = match codec {
        LZ4 if raw_bytes <= rest.len().saturating_mul(GROWTH_MAX) => {
            lz4_flex::block::decompress(&rest, raw_bytes).ok()
        }
        ZSTD if raw_bytes <= RAW_BYTES_MAX => zstd::bulk::decompress(&rest, raw_bytes).ok(),
        KAFKA if raw_bytes <= RAW_BYTES_MAX => kafka::unpack(body, raw_bytes),
        LZ4 | ZSTD | KAFKA => return Err(bad("a compressed block declares an impossible size")),
        _ => return Err(bad("an unknown codec")),
    };
    let raw = raw.ok_or_else(|| bad("a block cannot be decompressed"))?;
    if raw.len() != raw_bytes {
        return Err(bad("a block decompresses to the wrong length"));
    }
    Ok(raw.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::{Record, Section, sections};

    fn block(values: &[Vec<u8>]) -> Bytes {
        let mut body = BytesMut::new();
        for (value, index) in values.iter().zip(0_u16..) {
            let mut records = BytesMut::new();
            Record::append(value.clone()).encode(&mut records);
            body.put_slice(&Section::header(index, 1, records.len()));
            body.put_slice(&records);
        }
        body.freeze()
    }

    #[test]
    fn the_bytes_of_a_packed_block_are_frozen() {
        let body = block(&vec![b"again".to_vec(); 6]);
        let packed = pack(&body).expect("it repeats itself");
        assert!(is_packed(&packed) && !is_packed(&body));
        assert_eq!(packed[..8], [0xff, 0xff, 1, 0, body.len() as u8, 0, 0, 0]);
        assert_eq!(sections(&packed), sections(&body));
        assert_eq!((unpacked_bytes(&packed), unpacked_bytes(&body)), (body.len() as u64, 0));
        assert_eq!(unpacked_bytes(&packed[..7]), 0);
    }

    #[test]
    fn what_does_not_shrink_is_left_alone() {
        assert_eq!(pack(b""), None);
        assert_eq!(pack(&block(&[vec![7]])), None);
    }

    #[test]
    fn a_stored_zstd_block_opens() {
        let stored = Bytes::from_static(include_bytes!("../../../tests/data/formats/block-zstd"));
        assert!(is_zstd(&stored));
        assert_eq!(sections(&stored), sections(&block(&vec![b"again".to_vec(); 6])));
    }

    #[test]
    fn what_was_not_packed_so_is_refused() {
        for pack in [pack, pack_zstd] {
            assert_damage_is_refused(&pack(&block(&vec![b"again".to_vec(); 6])).unwrap());
        }
    }

    fn assert_damage_is_refused(packed: &Bytes) {
        for cut in 2..packed.len() {
            assert!(sections(&packed.slice(..cut)).is_err(), "cut at {cut}");
        }
        let mut codec = packed.to_vec();
        codec[2] = 4;
        assert!(sections(&codec.into()).is_err());
        for raw in [0, 1, u32::MAX] {
            let mut other = packed.to_vec();
            other[4..8].copy_from_slice(&raw.to_le_bytes());
            assert!(sections(&other.into()).is_err(), "{raw} raw bytes");
        }
        // Nested compression is invalid.
        let twice = [&packed[..], &[0; 4096]].concat();
        let twice = pack(&twice).expect("zeros shrink");
        assert!(sections(&twice).is_err());
    }

    proptest! {
        #[test]
        fn blocks_round_trip(
            values in prop::collection::vec(prop::collection::vec(0_u8..4, 0..300), 1..20),
        ) {
            let body = block(&values);
            for packed in [pack(&body), pack_zstd(&body)].into_iter().flatten() {
                prop_assert!(packed.len() < body.len());
                prop_assert_eq!(sections(&packed), sections(&body));
            }
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let hostile = [&[0xff, 0xff, 1, 0][..], &bytes].concat();
            let _ = sections(&Bytes::from(hostile));
        }
    }
}

//! Compressed ("packed") blocks: all sections of a block, compressed together.
//!
//! ```text
//! off  size  field
//!   0     2  marker      ffff: no section has that index, as a batch has fewer transactions
//!   2     2  codec       1 = an LZ4 block
//!   4     4  raw bytes   of the sections
//!   8     -  the sections, compressed
//! ```
//!
//! Little-endian. The proxy compresses a block if that pays off. Log servers store, copy and checksum the
//! compressed bytes. Only code that reads records decompresses them, through
//! [`sections`](crate::record::sections).

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::record_error::RecordError;

const MARKER: u16 = 0xffff;
const LZ4: u16 = 1;
const HEADER_BYTES: usize = 8;
/// The maximum expansion factor of an LZ4 block: one length byte stands for 255 bytes.
const GROWTH_MAX: usize = 255;

/// The compressed form of a block's body; `None` if it is not smaller.
#[must_use]
pub fn pack(body: &[u8]) -> Option<Bytes> {
    let raw_bytes = u32::try_from(body.len()).ok()?;
    let bound = lz4_flex::block::get_maximum_output_size(body.len());
    let mut packed = BytesMut::with_capacity(HEADER_BYTES + bound);
    packed.put_u16_le(MARKER);
    packed.put_u16_le(LZ4);
    packed.put_u32_le(raw_bytes);
    packed.resize(HEADER_BYTES + bound, 0);
    let written = lz4_flex::block::compress_into(body, &mut packed[HEADER_BYTES..]).ok()?;
    packed.truncate(HEADER_BYTES + written);
    // Copied, so that a long-lived block does not keep the worst-case buffer allocated.
    (packed.len() < body.len()).then(|| Bytes::copy_from_slice(&packed))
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

/// Decompresses a body into its encoded sections.
///
/// # Errors
/// [`RecordError`] if the body is not valid output of [`pack`].
pub(crate) fn unpack(body: &Bytes) -> Result<Bytes, RecordError> {
    let bad = |what| RecordError { at: 0, what };
    let mut rest = body.clone();
    if rest.len() < HEADER_BYTES {
        return Err(bad("a compressed block is truncated"));
    }
    let (marker, codec, raw_bytes) = (rest.get_u16_le(), rest.get_u16_le(), rest.get_u32_le());
    assert_eq!(marker, MARKER, "the caller has looked at it");
    if codec != LZ4 {
        return Err(bad("an unknown codec"));
    }
    let raw_bytes = raw_bytes as usize;
    if raw_bytes > rest.len().saturating_mul(GROWTH_MAX) {
        return Err(bad("a compressed block declares an impossible size"));
    }
    let raw = lz4_flex::block::decompress(&rest, raw_bytes)
        .map_err(|_| bad("a block cannot be decompressed"))?;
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
    fn what_was_not_packed_so_is_refused() {
        let packed = pack(&block(&vec![b"again".to_vec(); 6])).unwrap();
        for cut in 2..packed.len() {
            assert!(sections(&packed.slice(..cut)).is_err(), "cut at {cut}");
        }
        let mut codec = packed.to_vec();
        codec[2] = 2;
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
            if let Some(packed) = pack(&body) {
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

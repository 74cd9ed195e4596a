//! Whether every client can decompress what the gateway could. Our decoders accept more: librdkafka, for
//! one, skips the records of a second gzip member without an error.

use std::io::Read;

use bytes::Buf;

use super::compression::{Codec, SNAPPY_MAGIC, ZSTD_WINDOW_LOG_MAX};

const SNAPPY_VERSIONS: &[u8] = b"\0\0\0\x01\0\0\0\x01";
const LZ4_MAGIC: &[u8] = b"\x04\x22\x4d\x18";
const LZ4_INDEPENDENT_BLOCKS: u8 = 0x20;
const LZ4_BLOCK_CHECKSUMS: u8 = 0x10;
const LZ4_CONTENT_SIZE: u8 = 0x08;
const LZ4_CONTENT_CHECKSUM: u8 = 0x04;
const LZ4_UNCOMPRESSED_BLOCK: u32 = 1 << 31;
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
const ZSTD_SINGLE_SEGMENT: u8 = 0x20;
/// As a frame's header encodes it.
const ZSTD_WINDOW_MAX: u8 = (ZSTD_WINDOW_LOG_MAX as u8 - 10) << 3;

/// `data` has decompressed to `records_bytes`.
pub(super) fn is_portable(codec: Codec, data: &[u8], records_bytes: usize) -> bool {
    match codec {
        Codec::Uncompressed => true,
        // One member: the last has all the bytes, and the first has some.
        Codec::Gzip => {
            data.ends_with(&(records_bytes as u32).to_le_bytes())
                && flate2::bufread::GzDecoder::new(data).read_exact(&mut [0]).is_ok()
        }
        Codec::Snappy => {
            data.strip_prefix(SNAPPY_MAGIC).is_none_or(|rest| rest.starts_with(SNAPPY_VERSIONS))
        }
        Codec::Lz4 => after_lz4_frame(data).is_some_and(<[u8]>::is_empty),
        Codec::Zstd => {
            let Some(&[flags, window, ..]) = data.strip_prefix(ZSTD_MAGIC) else { return false };
            (flags & ZSTD_SINGLE_SEGMENT != 0 || window <= ZSTD_WINDOW_MAX)
                && zstd::zstd_safe::find_frame_compressed_size(data) == Ok(data.len())
        }
    }
}

/// `None` if the frame is incomplete, or has linked blocks, which the Java client refuses.
fn after_lz4_frame(data: &[u8]) -> Option<&[u8]> {
    let mut rest = data.strip_prefix(LZ4_MAGIC)?;
    let flags = *rest.first().filter(|flags| *flags & LZ4_INDEPENDENT_BLOCKS != 0)?;
    let optional = |flag: u8, bytes: usize| if flags & flag == 0 { 0 } else { bytes };
    rest = rest.get(3 + optional(LZ4_CONTENT_SIZE, 8)..)?;
    while let length @ 1.. = rest.try_get_u32_le().ok()? {
        let bytes = Some((length & !LZ4_UNCOMPRESSED_BLOCK) as usize).filter(|bytes| *bytes > 0)?;
        rest = rest.get(bytes + optional(LZ4_BLOCK_CHECKSUMS, 4)..)?;
    }
    rest.get(optional(LZ4_CONTENT_CHECKSUM, 4)..)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};

    use super::*;

    #[test]
    fn only_one_complete_frame_is_portable() {
        for codec in [Codec::Gzip, Codec::Lz4, Codec::Zstd] {
            let frames = |parts: &[&str]| {
                Vec::from_iter(
                    parts.iter().flat_map(|part| codec.compress(part.as_bytes()).unwrap()),
                )
            };
            let whole = frames(&["abcd"]);
            assert!(is_portable(codec, &whole, 4), "{codec:?}");
            let (truncated, padded) =
                (whole[..whole.len() - 4].to_vec(), [&whole[..], b"x"].concat());
            for data in [frames(&["ab", "cd"]), frames(&["", "abcd"]), truncated, padded] {
                assert!(!is_portable(codec, &data, 4), "{codec:?}: {data:?}");
            }
        }
    }

    #[test]
    fn options_that_some_client_lacks_are_not_portable() {
        let lz4 = |mode| {
            let frame =
                FrameInfo::new().block_checksums(true).content_checksum(true).content_size(Some(1));
            let mut encoder = FrameEncoder::with_frame_info(frame.block_mode(mode), Vec::new());
            encoder.write_all(b"a").unwrap();
            is_portable(Codec::Lz4, &encoder.finish().unwrap(), 1)
        };
        assert_eq!([BlockMode::Independent, BlockMode::Linked].map(lz4), [true, false]);
        let snappy = |versions| is_portable(Codec::Snappy, &[SNAPPY_MAGIC, versions].concat(), 0);
        assert_eq!([SNAPPY_VERSIONS, &[0; 8]].map(snappy), [true, false]);
        let zstd =
            |window| is_portable(Codec::Zstd, &[ZSTD_MAGIC, &[0, window, 1, 0, 0]].concat(), 0);
        assert_eq!([0x88, 0x90].map(zstd), [true, false]);
    }
}

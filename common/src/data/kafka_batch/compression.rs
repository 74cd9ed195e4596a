//! Kafka's codecs. Decompression stops at a limit.

use std::borrow::Cow;
use std::io::{self, Read, Write};

use bytes::Buf;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

/// Java's snappy framing: this, two 4-byte versions, then blocks with a 4-byte length each.
pub const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";
/// zstd's highest level uses a window of 128 MiB. Only the part that the output fills is touched.
pub const ZSTD_WINDOW_LOG_MAX: u32 = 27;
/// Up to this ratio, a batch is decompressed straight into its buffer, without a window and a copy.
const ZSTD_RATIO_USUAL: usize = 24;

/// Fetches are compressed on the gateway's thread, so the levels favour speed.
const GZIP_LEVEL: u32 = 3;
const ZSTD_LEVEL: i32 = 1;

/// The discriminant is the number in a batch's attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Codec {
    Uncompressed,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl Codec {
    const ALL: [(Self, &str); 5] = [
        (Self::Uncompressed, "uncompressed"),
        (Self::Gzip, "gzip"),
        (Self::Snappy, "snappy"),
        (Self::Lz4, "lz4"),
        (Self::Zstd, "zstd"),
    ];

    pub fn from_number(number: u8) -> Option<Self> {
        Some(Self::ALL.get(usize::from(number))?.0)
    }

    /// From a value of `compression.type`.
    pub fn from_name(name: &str) -> Option<Self> {
        Some(Self::ALL.iter().find(|known| known.1 == name)?.0)
    }

    pub fn compress(self, records: &[u8]) -> io::Result<Vec<u8>> {
        match self {
            Self::Uncompressed => Ok(records.to_vec()),
            Self::Gzip => {
                let mut encoder =
                    flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(GZIP_LEVEL));
                encoder.write_all(records)?;
                encoder.finish()
            }
            Self::Snappy => Ok(snap::raw::Encoder::new().compress_vec(records)?),
            Self::Lz4 => {
                let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
                let mut encoder = FrameEncoder::with_frame_info(frame, Vec::new());
                encoder.write_all(records)?;
                Ok(encoder.finish()?)
            }
            Self::Zstd => zstd::bulk::compress(records, ZSTD_LEVEL),
        }
    }
}

/// `None` if the records exceed `bytes_max`.
pub fn decompress(codec: u16, data: &[u8], bytes_max: usize) -> io::Result<Option<Cow<'_, [u8]>>> {
    let records = match Codec::from_number(codec as u8) {
        Some(Codec::Uncompressed) => return Ok(Some(data.into())),
        Some(Codec::Gzip) => read(flate2::bufread::MultiGzDecoder::new(data), bytes_max)?,
        Some(Codec::Snappy) => snappy(data, bytes_max)?,
        Some(Codec::Lz4) => read(lz4_flex::frame::FrameDecoder::new(data), bytes_max)?,
        Some(Codec::Zstd) => zstd(data, bytes_max)?,
        None => return Err(io::Error::other(format!("unknown codec {codec}"))),
    };
    Ok(records.map(Cow::Owned))
}

fn read(decoder: impl Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut out = Vec::new();
    decoder.take(bytes_max as u64 + 1).read_to_end(&mut out)?;
    Ok((out.len() <= bytes_max).then_some(out))
}

fn zstd(data: &[u8], bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    if let Ok(records) = zstd::bulk::decompress(data, bytes_max.min(data.len() * ZSTD_RATIO_USUAL))
    {
        return Ok(Some(records));
    }
    let mut decoder = zstd::Decoder::with_buffer(data)?;
    decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
    read(decoder, bytes_max)
}

fn snappy(mut data: &[u8], bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let is_framed = data.starts_with(SNAPPY_MAGIC) && data.split_off(..16).is_some();
    let mut out = Vec::new();
    while !data.is_empty() {
        let length = if is_framed { data.try_get_u32()? as usize } else { data.len() };
        let block = data.split_off(..length).ok_or(io::ErrorKind::UnexpectedEof)?;
        let (start, bytes) = (out.len(), snap::raw::decompress_len(block)?);
        if start + bytes > bytes_max {
            return Ok(None);
        }
        out.resize(start + bytes, 0);
        snap::raw::Decoder::new().decompress(block, &mut out[start..])?;
    }
    Ok(Some(out))
}

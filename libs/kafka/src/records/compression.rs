//! Decompression of a batch's records, up to a limit.

use std::borrow::Cow;
use std::io::{self, Read};

use bytes::Buf;

pub(super) const ZSTD: u16 = 4;
/// Java's snappy framing: this, two 4-byte versions, then blocks with a 4-byte length each.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";
/// zstd's highest level uses a window of 128 MiB. Only the part that the output fills is touched.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// `None` if the records exceed `bytes_max`.
pub(super) fn decompress(
    codec: u16,
    data: &[u8],
    bytes_max: usize,
) -> io::Result<Option<Cow<'_, [u8]>>> {
    let records = match codec {
        0 => return Ok(Some(data.into())),
        1 => read(flate2::bufread::MultiGzDecoder::new(data), bytes_max)?,
        2 => snappy(data, bytes_max)?,
        3 => read(lz4_flex::frame::FrameDecoder::new(data), bytes_max)?,
        ZSTD => {
            let mut decoder = zstd::Decoder::with_buffer(data)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            read(decoder, bytes_max)?
        }
        _ => return Err(io::Error::other(format!("unknown codec {codec}"))),
    };
    Ok(records.map(Cow::Owned))
}

fn read(decoder: impl Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut out = Vec::new();
    decoder.take(bytes_max as u64 + 1).read_to_end(&mut out)?;
    Ok((out.len() <= bytes_max).then_some(out))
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

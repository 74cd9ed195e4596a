//! What a request's headers say about its messages: their encoding, gzip, and the deadline.

use std::borrow::Cow;
use std::io::Read;
use std::time::Duration;

use api::Encoding;
use axum::http::{HeaderMap, header};
use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::bufread::{GzEncoder, MultiGzDecoder};
use millrace_client::{Code, Error, Result};
use tokio::time::{Instant, sleep_until};

pub(super) const GRPC_ENCODING: &str = "grpc-encoding";
/// What a frame adds to an uncompressed message.
pub(super) const OVERHEAD_BYTES_MAX: usize = 5;
/// A smaller response fits one packet anyway.
const GZIP_BYTES_MIN: usize = 1024;

#[derive(Clone, Copy)]
pub(super) struct Framing {
    pub(super) encoding: Encoding,
    /// Of the request. Most libraries accept gzip unasked, so only this turns it on for the response.
    has_gzip: bool,
    pub(super) compresses_response: bool,
    deadline: Option<Instant>,
}

impl Framing {
    pub(super) const JSON: Self = Self {
        encoding: Encoding::Json,
        has_gzip: false,
        compresses_response: false,
        deadline: None,
    };

    /// `None` for another content type.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let (encoding, codec) = match text(header::CONTENT_TYPE.as_str())?.split(';').next()?.trim()
        {
            "application/grpc" | "application/grpc+proto" => (Encoding::Protobuf, GRPC_ENCODING),
            kind if kind.eq_ignore_ascii_case("application/json") => {
                (Encoding::Json, "content-encoding")
            }
            _ => return None,
        };
        let has_gzip = text(codec).is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        let is_grpc = encoding == Encoding::Protobuf;
        let accepted = if is_grpc { "grpc-accept-encoding" } else { "accept-encoding" };
        let lists_gzip = |list: &str| list.split(',').any(accepts_gzip);
        let timeout = text("grpc-timeout").filter(|_| is_grpc).and_then(parse_timeout);
        Some(Self {
            encoding,
            has_gzip,
            compresses_response: has_gzip && text(accepted).is_some_and(lists_gzip),
            deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
        })
    }

    /// The one message of a request. Beyond `bytes_max`, it is truncated after the next byte.
    pub(super) fn unframe(self, mut body: Bytes, bytes_max: u64) -> Result<Bytes> {
        let is_compressed = match self.encoding {
            Encoding::Json => self.has_gzip,
            Encoding::Protobuf => match (body.try_get_u8(), body.try_get_u32()) {
                (Ok(flag @ 0..=1), Ok(bytes)) if bytes as usize == body.len() => flag == 1,
                _ => {
                    return Err(Error::new(Code::Malformed, "the request is not one gRPC message"));
                }
            },
        };
        if !is_compressed {
            return Ok(body);
        }
        if !self.has_gzip {
            return Err(Error::new(Code::Unsupported, "requests can be compressed only with gzip"));
        }
        let mut message = Vec::new();
        let read = MultiGzDecoder::new(&body[..]).take(bytes_max + 1).read_to_end(&mut message);
        read.map_err(|error| Error::new(Code::Malformed, format!("the request's gzip: {error}")))?;
        Ok(message.into())
    }

    pub(super) fn frame(self, message: &[u8]) -> Vec<u8> {
        if self.encoding == Encoding::Json {
            let line = [message, b"\n"].concat();
            return if self.compresses_response { gzip(&line) } else { line };
        }
        let compresses = self.compresses_response && message.len() >= GZIP_BYTES_MIN;
        let message = if compresses { Cow::Owned(gzip(message)) } else { Cow::Borrowed(message) };
        [&[compresses.into()][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    /// `None` if the caller's deadline passes first.
    pub(super) async fn in_time<T>(self, work: impl Future<Output = T> + Unpin) -> Option<T> {
        let Some(deadline) = self.deadline else { return Some(work.await) };
        tokio::select! {
            biased;
            () = sleep_until(deadline) => None,
            output = work => Some(output),
        }
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    GzEncoder::new(bytes, Compression::fast())
        .read_to_end(&mut compressed)
        .expect("it is in memory");
    compressed
}

/// For one entry of a list, which may have a weight.
fn accepts_gzip(entry: &str) -> bool {
    let (name, weight) = entry.split_once(';').unwrap_or((entry, "q=1"));
    name.trim() == "gzip" && weight.contains(|digit| matches!(digit, '1'..='9'))
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_inflated_only_up_to_the_limit() {
        for encoding in [Encoding::Json, Encoding::Protobuf] {
            let framing =
                Framing { encoding, has_gzip: true, compresses_response: true, deadline: None };
            let mut framed = framing.frame(&[b' '; 100_000]);
            assert!(framed.len() < 2000);
            assert_eq!(framing.unframe(framed.clone().into(), 9).unwrap(), " ".repeat(10));
            *framed.last_mut().unwrap() ^= 1;
            assert_eq!(
                framing.unframe(framed.into(), 1 << 20).unwrap_err().code(),
                Code::Malformed
            );
        }
    }

    #[test]
    fn a_timeout_has_digits_and_a_unit() {
        let ms = ["2M", "2m", "2000u", "2", "S", "-1S", ""]
            .map(|text| Some(parse_timeout(text)?.as_millis()));
        assert_eq!(ms, [Some(120_000), Some(2), Some(2), None, None, None, None]);
    }
}

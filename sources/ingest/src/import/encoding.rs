//! Converts a file's text to UTF-8. Invalid bytes are an error, never a replacement character.

use std::io::{self, BufRead, BufReader, Read};
use std::str::FromStr;

use common::Refusal;
use encoding_rs::{Decoder, DecoderResult, UTF_8};

use super::errors::{ambiguous, unsupported};

/// A character encoding by one of its WHATWG labels, such as `windows-1252` or `utf-16le`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encoding(&'static encoding_rs::Encoding);

struct Decoded<R> {
    reader: R,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
}

impl FromStr for Encoding {
    type Err = &'static str;

    fn from_str(label: &str) -> Result<Self, Self::Err> {
        let encoding = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes());
        encoding.map(Self).ok_or("expected a name such as windows-1252 or utf-16le")
    }
}

/// The encoding of a file that starts with `sample`, unless that is UTF-8. A byte order mark overrides
/// `given`.
pub(super) fn detect(sample: &[u8], given: Option<Encoding>) -> Result<Option<Encoding>, Refusal> {
    if let [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] = sample {
        return Err(unsupported("UTF-32; convert it with iconv -f UTF-32 -t UTF-8"));
    }
    let marked = encoding_rs::Encoding::for_bom(sample).map(|(encoding, _)| encoding);
    let encoding = match (marked.or(given.map(|given| given.0)), sample) {
        (None, [0, _, 0, ..] | [_, 0, _, 0, ..]) => {
            return Err(unsupported("UTF-16 without a byte order mark; give --encoding"));
        }
        (encoding, _) => encoding.unwrap_or(UTF_8),
    };
    if encoding == UTF_8 {
        return Ok(None);
    }
    // The sample may end inside a character.
    let lines = &sample[..sample.iter().rposition(u8::is_ascii).unwrap_or(0)];
    if encoding.is_single_byte() && !lines.is_ascii() && str::from_utf8(lines).is_ok() {
        let name = encoding.name();
        return Err(ambiguous(format!(
            "the file looks like UTF-8, not {name}; leave out --encoding"
        )));
    }
    Ok(Some(Encoding(encoding)))
}

pub(super) fn decode(reader: impl BufRead, Encoding(encoding): Encoding) -> impl BufRead {
    BufReader::new(Decoded { reader, decoder: Some(encoding.new_decoder()) })
}

impl<R: BufRead> Read for Decoded<R> {
    /// `buffer` has room for a character, because a `BufReader` calls this.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let input = self.reader.fill_buf()?;
            let is_last = input.is_empty();
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(input, buffer, is_last);
            self.reader.consume(read);
            if let DecoderResult::Malformed(..) = result {
                return Err(io::Error::other(format!(
                    "it is not valid {}",
                    decoder.encoding().name()
                )));
            }
            if is_last && result == DecoderResult::InputEmpty {
                self.decoder = None;
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

//! Opens an imported file, and detects its compression and format from its first bytes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use anyhow::{Result, bail};
use common::{Code, Refusal};
use flate2::bufread::MultiGzDecoder;

use super::digests::{DigestReader, Pass};
use super::rows::Row;
use super::{Import, delimited, json, malformed};

/// The CSV header must lie within this many bytes.
const SAMPLE_BYTES: u64 = 1 << 20;

/// Passes each row to `visit`, in file order.
pub(super) fn read(
    import: &Import,
    pass: Pass<'_>,
    visit: impl FnMut(&Row<'_>) -> Result<()>,
) -> Result<Format> {
    let (sample, rest) = open(&import.path, pass)?;
    let sample = sample.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&sample);
    let is_csv = import.delimiter.is_some() || import.header_line.is_some();
    let unsupported = match sample.trim_ascii_start() {
        [] => bail!(malformed("the file is empty")),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, 0, ..] | [_, 0, _, 0, ..] => {
            "UTF-16; save it as UTF-8, or convert it with iconv -f UTF-16 -t UTF-8"
        }
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            "a workbook or zip archive; save it as CSV, or unpack it"
        }
        [b'B', b'Z', b'h', _, b'1', ..] | [0xfd, b'7', b'z', ..] | [4, 0x22, 0x4d, 0x18, ..] => {
            "compressed with bzip2, xz or LZ4; only gzip and zstd are supported"
        }
        [b'[', ..] if !is_csv => {
            "a JSON array; convert it with jq -c '.[]', or give --delimiter for CSV"
        }
        text if !is_csv && (text[0] == b'{' || has_json_extension(&import.path)) => {
            json::read(Cursor::new(sample).chain(rest), import, visit)?;
            return Ok(Format::JsonLines);
        }
        _ => return delimited::read(sample, rest, import, visit),
    };
    bail!(Refusal::new(Code::Unsupported, format!("the file is {unsupported}")))
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Format {
    Csv {
        header_line: u64,
        /// The last row's line, if it has no line end.
        unterminated_line: Option<u64>,
    },
    JsonLines,
}

fn has_json_extension(path: &Path) -> bool {
    let name = path.to_string_lossy().to_lowercase();
    let name = name.trim_end_matches(".gz").trim_end_matches(".zst");
    [".json", ".jsonl", ".ndjson"].iter().any(|extension| name.ends_with(extension))
}

/// The first decompressed bytes, and the rest.
fn open<'a>(path: &Path, pass: Pass<'a>) -> Result<(Vec<u8>, Box<dyn BufRead + 'a>)> {
    if !path.metadata().map_err(unreadable)?.is_file() {
        bail!(malformed("not a regular file; an import reads its input twice"));
    }
    let file = File::open(path).map_err(unreadable)?;
    let mut reader = crate::input::from_reader(DigestReader::new(file, pass))?;
    if reader.fill_buf().map_err(unreadable)?.starts_with(&[0x1f, 0x8b]) {
        reader = Box::new(BufReader::new(MultiGzDecoder::new(reader)));
    }
    let mut sample = Vec::new();
    reader.by_ref().take(SAMPLE_BYTES).read_to_end(&mut sample).map_err(unreadable)?;
    Ok((sample, reader))
}

fn unreadable(error: io::Error) -> Refusal {
    malformed(format!("cannot read the file: {error}"))
}

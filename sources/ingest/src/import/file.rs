//! Opens an imported file, and detects its compression and format from its first bytes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use anyhow::{Result, bail};
use common::Refusal;
use flate2::bufread::MultiGzDecoder;

use super::digests::{DigestReader, Pass};
use super::errors::{malformed, unreadable, unsupported};
use super::format::Format;
use super::options::Import;
use super::rows::Row;
use super::{delimited, encoding, json};

/// The CSV header must lie within this many bytes.
const SAMPLE_BYTES: u64 = 1 << 20;

/// Passes each row to `visit`, in file order.
pub(super) fn read(
    import: &Import,
    pass: Pass<'_>,
    visit: impl FnMut(&Row<'_>) -> Result<()>,
) -> Result<Format> {
    let (sample, rest) = open(import, pass)?;
    let sample = sample.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&sample);
    let is_csv =
        import.delimiter.is_some() || import.header_line.is_some() || import.quoting.is_some();
    match sample.trim_ascii_start() {
        [] => bail!(malformed("the file is empty")),
        [b'[', ..] if !is_csv => bail!(unsupported(
            "a JSON array; convert it with jq -c '.[]', or give --delimiter for CSV"
        )),
        text if !is_csv && (text[0] == b'{' || has_json_extension(&import.path)) => {
            json::read(Cursor::new(sample).chain(rest), import, visit)?;
            Ok(Format::JsonLines)
        }
        _ => delimited::read(sample, rest, import, visit),
    }
}

/// Copies standard input or a pipe to an unnamed temporary file, because an import reads its input twice.
pub(super) fn spool(path: &Path) -> Result<Option<File>> {
    let mut input: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else if path.metadata().map_err(unreadable)?.file_type().is_fifo() {
        Box::new(File::open(path).map_err(unreadable)?)
    } else {
        return Ok(None);
    };
    let copy =
        tempfile::tempfile().and_then(|mut file| io::copy(&mut input, &mut file).map(|_| file));
    let failed = |error| malformed(format!("cannot copy the input to a file in TMPDIR: {error}"));
    Ok(Some(copy.map_err(failed)?))
}

fn has_json_extension(path: &Path) -> bool {
    let name = path.to_string_lossy().to_lowercase();
    let name = name.trim_end_matches(".gz").trim_end_matches(".zst");
    [".json", ".jsonl", ".ndjson"].iter().any(|extension| name.ends_with(extension))
}

/// The first bytes of the text, and the rest.
fn open<'a>(import: &Import, pass: Pass<'a>) -> Result<(Vec<u8>, Box<dyn BufRead + 'a>)> {
    let file = match &import.spooled {
        Some(file) => file.try_clone().and_then(|mut file| file.rewind().map(|()| file)),
        None if import.path.metadata().map_err(unreadable)?.is_file() => File::open(&import.path),
        None => bail!(malformed("not a regular file or a pipe")),
    };
    let mut reader = crate::input::from_reader(DigestReader::new(file.map_err(unreadable)?, pass))?;
    if reader.fill_buf().map_err(unreadable)?.starts_with(&[0x1f, 0x8b]) {
        reader = Box::new(BufReader::new(MultiGzDecoder::new(reader)));
    }
    let sample = read_sample(&mut reader)?;
    if let Some(what) = binary_format(&sample) {
        bail!(unsupported(what));
    }
    let Some(encoding) = encoding::detect(&sample, import.encoding)? else {
        return Ok((sample, reader));
    };
    let mut text = encoding::decode(Cursor::new(sample).chain(reader), encoding);
    Ok((read_sample(&mut text)?, Box::new(text)))
}

fn read_sample(reader: &mut impl Read) -> Result<Vec<u8>, Refusal> {
    let mut sample = Vec::new();
    reader.take(SAMPLE_BYTES).read_to_end(&mut sample).map_err(unreadable)?;
    Ok(sample)
}

const fn binary_format(sample: &[u8]) -> Option<&'static str> {
    Some(match sample {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            "a workbook or zip archive; save it as CSV, or unpack it"
        }
        [b'B', b'Z', b'h', _, b'1', ..] | [0xfd, b'7', b'z', ..] | [4, 0x22, 0x4d, 0x18, ..] => {
            "compressed with bzip2, xz or LZ4; only gzip and zstd are supported"
        }
        [b'P', b'A', b'R', b'1', 0x15, ..] => "Parquet; export it as JSON Lines or CSV",
        [b'O', b'b', b'j', 1, ..] => "Avro; export it as JSON Lines or CSV",
        [b'A', b'R', b'R', b'O', b'W', b'1', 0, ..] => "Arrow; export it as JSON Lines or CSV",
        _ => return None,
    })
}

//! Finds the delimiter and the header of a CSV file in its first rows.

use common::Refusal;

use super::rows::is_same_name;
use super::{Import, ambiguous, malformed, quoted};

const DELIMITERS: &[u8] = b",;\t|";
const SAMPLE_ROWS_MAX: usize = 200;

#[derive(Clone, Copy)]
pub(super) struct Dialect {
    pub(super) delimiter: u8,
    /// The header has a space after each delimiter, so such a space is not part of a value.
    pub(super) is_padded: bool,
    /// The header's offset in the file.
    pub(super) start: usize,
    pub(super) header_line: u64,
}

/// A sampled row that is not blank.
struct Sampled {
    start: usize,
    line: u64,
    cells: Vec<String>,
}

/// The sample as split by one delimiter.
struct Candidate {
    delimiter: u8,
    rows: Vec<Sampled>,
    /// An index into `rows`.
    header: usize,
    /// The header has the columns that the options name.
    is_named: bool,
}

pub(super) fn detect(sample: &[u8], import: &Import) -> Result<Dialect, Refusal> {
    let delimiters = import.delimiter.as_ref().map_or(DELIMITERS, std::slice::from_ref);
    let mut candidates =
        Vec::from_iter(delimiters.iter().filter_map(|of| Candidate::new(sample, *of, import)));
    candidates.sort_by_key(Candidate::rank);
    let best = match &candidates[..] {
        [] => return Err(malformed("the file has no header")),
        [one, other, ..] if one.rank() == other.rank() && one.header().filled() > 1 => {
            let [one, other] = [one, other].map(|of| char::from(of.delimiter));
            return Err(ambiguous(format!(
                "the delimiter may be {one:?} or {other:?}; give --delimiter"
            )));
        }
        [best, ..] => best,
    };
    let Sampled { start, line, ref cells } = *best.header();
    if let Some(doubt) = best.doubt().filter(|_| import.header_line.is_none() && !best.is_named) {
        let detail =
            format!("line {line} may not be the header, because {doubt}; give --header-line");
        return Err(ambiguous(detail));
    }
    let is_padded = cells[1..].iter().all(|cell| cell.starts_with(' '));
    Ok(Dialect { delimiter: best.delimiter, is_padded, start, header_line: line })
}

pub(super) fn reader(delimiter: u8) -> csv::ReaderBuilder {
    let mut builder = csv::ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true);
    builder
}

impl Candidate {
    fn new(sample: &[u8], delimiter: u8, import: &Import) -> Option<Self> {
        let rows = sample_rows(sample, delimiter, import.header_line.map_or(1, u64::from));
        let possible =
            rows.get(..if import.header_line.is_some() { 1 } else { rows.len().max(1) })?;
        let names = Vec::from_iter(import.key.iter().chain(&import.event_time));
        let has_names = |row: &Sampled| {
            !names.is_empty()
                && names.iter().all(|name| row.cells.iter().any(|cell| is_same_name(cell, name)))
        };
        let named = possible.iter().position(has_names);
        // A title has a single cell.
        let header =
            named.or_else(|| possible.iter().position(|row| row.filled() > 1)).unwrap_or(0);
        Some(Self { delimiter, rows, header, is_named: named.is_some() })
    }

    fn header(&self) -> &Sampled {
        &self.rows[self.header]
    }

    fn data(&self) -> &[Sampled] {
        &self.rows[self.header + 1..]
    }

    /// The lowest is the best.
    fn rank(&self) -> impl Ord + use<> {
        let header = self.header();
        let fitting = self.data().iter().filter(|row| row.cells.len() >= header.filled()).count();
        (!self.is_named, header.filled() < 2, 2 * fitting < self.data().len(), header.line)
    }

    fn doubt(&self) -> Option<String> {
        let header = self.header();
        let is_value = |cell: &&String| {
            cell.trim_start_matches([' ', '-']).starts_with(|first: char| first.is_ascii_digit())
        };
        if let Some(value) = header.cells.iter().find(is_value) {
            Some(format!("{} looks like a value", quoted(value)))
        } else if self.data().first().is_some_and(|next| next.line > header.line + 1) {
            Some("no row follows it directly".to_owned())
        } else {
            (self.header > self.data().len()).then(|| "most lines are above it".to_owned())
        }
    }
}

impl Sampled {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.trim().is_empty()).count()
    }
}

fn sample_rows(sample: &[u8], delimiter: u8, first_line: u64) -> Vec<Sampled> {
    let ends_line = |at: &usize| {
        sample[*at] == b'\n' || (sample[*at] == b'\r' && sample.get(at + 1) != Some(&b'\n'))
    };
    let mut line_starts =
        [0].into_iter().chain((0..sample.len()).filter(ends_line).map(|end| end + 1));
    let base = line_starts.nth(first_line as usize - 1).unwrap_or(sample.len());
    let (mut counted, mut line) = (base, first_line);
    let records = reader(delimiter).from_reader(&sample[base..]).into_byte_records();
    let rows = records.map_while(Result::ok).map(|record| {
        // A record's position precedes the empty lines before it.
        let before = base + record.position().map_or(0, csv::Position::byte) as usize;
        let start =
            before + sample[before..].iter().take_while(|byte| b"\r\n".contains(byte)).count();
        line += (counted..start).filter(ends_line).count() as u64;
        counted = start;
        let cells = record.iter().map(|cell| String::from_utf8_lossy(cell).into_owned()).collect();
        Sampled { start, line, cells }
    });
    rows.filter(|row| row.filled() > 0).take(SAMPLE_ROWS_MAX).collect()
}

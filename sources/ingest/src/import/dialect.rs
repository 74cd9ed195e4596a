//! Finds the delimiter and the header of a CSV file in its first rows.

use common::Refusal;

use super::Quoting;
use super::errors::{ambiguous, malformed, quoted};
use super::options::Import;
use super::rows::is_same_name;

const DELIMITERS: &[u8] = b",;\t|";
const SAMPLE_ROWS_MAX: usize = 200;
/// With fewer rows, a column may have only numbers or dates by chance.
const TYPED_ROWS_MIN: usize = 3;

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
    let known = import.delimiter.or_else(|| declared_delimiter(sample));
    let delimiters = known.as_ref().map_or(DELIMITERS, std::slice::from_ref);
    let mut candidates =
        Vec::from_iter(delimiters.iter().filter_map(|of| Candidate::new(sample, *of, import)));
    candidates.sort_by_key(Candidate::rank);
    let best = match &candidates[..] {
        [] => return Err(malformed("the file has no header")),
        [one, other, ..] if one.rank() == other.rank() && one.header().width() > 1 => {
            let [one, other] = [one, other].map(|of| char::from(of.delimiter));
            return Err(ambiguous(format!(
                "the delimiter may be {one:?} or {other:?}; give --delimiter"
            )));
        }
        [best, ..] => best,
    };
    let Sampled { start, line, .. } = *best.header();
    let is_guess = import.header_line.is_none() && !best.is_named;
    if let Some(single) = candidates.iter().find(|candidate| candidate.has_one_column())
        && is_guess
        && best.may_skip_header()
    {
        return Err(ambiguous(format!(
            "line {line} may not be the header, because the file may have one column whose values contain \
             {:?}; give --header-line {line} if it is, or --header-line {} --delimiter {:?} for one column",
            char::from(best.delimiter),
            single.header().line,
            char::from(single.delimiter)
        )));
    }
    if let Some(doubt) = best.doubt().filter(|_| is_guess) {
        let detail =
            format!("line {line} may not be the header, because {doubt}; give --header-line");
        return Err(ambiguous(detail));
    }
    Ok(Dialect {
        delimiter: best.delimiter,
        is_padded: best.header().is_padded(),
        start,
        header_line: line,
    })
}

impl Candidate {
    fn new(sample: &[u8], delimiter: u8, import: &Import) -> Option<Self> {
        let rows = sample_rows(sample, delimiter, import);
        let possible =
            rows.get(..if import.header_line.is_some() { 1 } else { rows.len().max(1) })?;
        let names = Vec::from_iter(import.key.iter().chain(&import.event_time));
        let has_names = |row: &Sampled| {
            !names.is_empty()
                && names.iter().all(|name| row.cells.iter().any(|cell| is_same_name(cell, name)))
        };
        let named = possible.iter().position(has_names);
        // A title has a single cell, in the first column.
        let header = named.or_else(|| possible.iter().position(|row| row.width() > 1)).unwrap_or(0);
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
        (!self.is_named, header.width() < 2, 2 * fitting < self.data().len(), header.line)
    }

    fn has_one_column(&self) -> bool {
        self.rows.iter().all(|row| row.width() == 1)
    }

    /// Whether nothing shows that the first row is a title, rather than the header of a single column.
    fn may_skip_header(&self) -> bool {
        let Some(above) = self.rows[..self.header].last() else { return false };
        let header = self.header();
        // A spreadsheet pads a title with delimiters.
        let has_delimiter = self.rows[0].cells.len() > 1;
        let is_set_apart = above.line + 1 < header.line;
        let has_names_above_values = (is_set_apart || self.data().len() >= TYPED_ROWS_MIN)
            && !header.cells.iter().any(|cell| is_value(cell))
            && (0..header.width()).any(|column| has_only_values(self.data(), column));
        !has_delimiter && !self.rows[0].is_comment() && !has_names_above_values
    }

    fn doubt(&self) -> Option<String> {
        let header = self.header();
        let is_pair_above =
            |above: &Sampled| above.cells.len() == 2 && above.line + 1 == header.line;
        if let Some(value) = header.cells.iter().find(|cell| is_value(cell)) {
            Some(format!("{} looks like a value", quoted(value)))
        } else if header.is_comment() {
            Some("it looks like a comment".to_owned())
        } else if let Some(value) = self.recurring_name() {
            Some(format!("{} is also a value of its column", quoted(value)))
        } else if self.data().first().is_some_and(|next| next.line > header.line + 1) {
            Some("no row follows it directly".to_owned())
        } else if self.is_above_header() {
            Some("the next line looks like one".to_owned())
        } else if header.filled() < header.width() && header.filled() == 1 {
            Some("it has only one name".to_owned())
        } else if header.width() == 2 && self.rows[..self.header].last().is_some_and(is_pair_above)
        {
            Some("the line above may be one with an unnamed column".to_owned())
        } else {
            (self.header > self.data().len()).then(|| "most lines are above it".to_owned())
        }
    }

    /// A cell of the header that a row has too. Rows that may be repeated headers are judged later.
    fn recurring_name(&self) -> Option<&String> {
        let names = &self.header().cells;
        let is_name = |cell: &&String| !cell.trim().is_empty() && names.contains(cell);
        let rows = self.data().iter().filter(|row| row.cells.iter().filter(is_name).count() == 1);
        let mut pairs = rows
            .filter(|row| !row.cells[0].starts_with('\u{feff}'))
            .flat_map(|row| row.cells.iter().zip(names));
        pairs.find(|(cell, name)| cell == name && is_name(cell)).map(|(cell, _)| cell)
    }

    /// Whether the first row has only names, unlike the rows below or in another spacing than the header.
    fn is_above_header(&self) -> bool {
        let Some((first, rest)) = self.data().split_first() else { return false };
        first.filled() == first.width()
            && !first.cells.iter().any(|cell| is_value(cell))
            && ((0..first.width()).any(|column| has_only_values(rest, column))
                || (self.header().is_padded() && !first.is_padded()))
    }
}

impl Sampled {
    /// The number of cells without the blank ones at the end.
    fn width(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.trim().is_empty()).map_or(0, |last| last + 1)
    }

    /// Such as `# Source: shop`, or a Markdown fence. `# of items` is a name.
    fn is_comment(&self) -> bool {
        let text = &self.cells[0];
        self.width() == 1
            && (text.starts_with("```") || (text.starts_with('#') && text.contains(':')))
    }

    fn is_padded(&self) -> bool {
        self.cells[1..].iter().all(|cell| cell.starts_with(' '))
    }

    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.trim().is_empty()).count()
    }
}

/// Excel's first line `sep=;`.
const fn declared_delimiter(sample: &[u8]) -> Option<u8> {
    match sample {
        [b's', b'e', b'p', b'=', delimiter, b'\r' | b'\n', ..]
            if !matches!(delimiter, b'"' | b'\r' | b'\n') =>
        {
            Some(*delimiter)
        }
        _ => None,
    }
}

fn has_only_values(rows: &[Sampled], column: usize) -> bool {
    let has_value = |row: &Sampled| row.cells.get(column).is_some_and(|cell| is_value(cell));
    !rows.is_empty() && rows.iter().all(has_value)
}

/// Names of columns rarely look like numbers, dates, addresses or booleans.
fn is_value(cell: &str) -> bool {
    let cell = cell.trim();
    let is_uuid = cell.len() == 36 && cell.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
    cell.trim_start_matches(['-', '+', '$']).starts_with(|first: char| first.is_ascii_digit())
        || cell.split_once('@').is_some_and(|(user, host)| !user.is_empty() && host.contains('.'))
        || cell.contains("://")
        || ["true", "false", "null", "\\N"].iter().any(|word| cell.eq_ignore_ascii_case(word))
        || is_uuid
}

fn sample_rows(sample: &[u8], delimiter: u8, import: &Import) -> Vec<Sampled> {
    let is_declared = declared_delimiter(sample).is_some();
    let first_line = import.header_line.map_or(1 + u64::from(is_declared), u64::from);
    let ends_line = |at: &usize| {
        sample[*at] == b'\n' || (sample[*at] == b'\r' && sample.get(at + 1) != Some(&b'\n'))
    };
    let mut line_starts =
        [0].into_iter().chain((0..sample.len()).filter(ends_line).map(|end| end + 1));
    let base = line_starts.nth(first_line as usize - 1).unwrap_or(sample.len());
    let (mut counted, mut line) = (base, first_line);
    let mut reader = csv::ReaderBuilder::new();
    reader.delimiter(delimiter).has_headers(false).flexible(true);
    reader.quoting(import.quoting.is_none_or(Quoting::has_quotes));
    let records = reader.from_reader(&sample[base..]).into_byte_records();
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

//! Reads CSV. Every cell stays text, because `007` and `1,250` do not say what they are.

use std::io::Read;

use anyhow::{Context, Result};
use common::Refusal;
use csv::{ErrorKind, StringRecord};

use super::file::Format;
use super::quoting::StrictQuotes;
use super::rows::{Cell, Row, RowBuilder, not_utf8};
use super::{Import, dialect, malformed};

pub(super) fn read(
    sample: &[u8],
    rest: impl Read,
    import: &Import,
    mut visit: impl FnMut(&Row<'_>) -> Result<()>,
) -> Result<Format> {
    let dialect = dialect::detect(sample, import)?;
    let header_line = dialect.header_line;
    let input = StrictQuotes::new(sample[dialect.start..].chain(rest), dialect);
    let mut reader = dialect::reader(dialect.delimiter).from_reader(input);
    // Returns the row's last line.
    let mut next = |record: &mut StringRecord| -> Result<Option<u64>> {
        let read = reader.read_record(record);
        let line = header_line + reader.position().line() - 2;
        match read {
            Ok(is_row) => Ok(is_row.then_some(line)),
            Err(error) if matches!(error.kind(), ErrorKind::Utf8 { .. }) => {
                Err(not_utf8()).context(format!("line {line}"))
            }
            Err(error) => Err(malformed(error.to_string()).into()),
        }
    };
    let (mut header, mut record) = (StringRecord::new(), StringRecord::new());
    next(&mut header)?;
    let columns = columns(&header);
    let names = Vec::from_iter(columns.iter().map(|(name, _)| name.as_str()));
    let mut builder =
        RowBuilder::new(import, &names).with_context(|| format!("line {header_line}"))?;
    let mut last_line = None;
    while let Some(line) = next(&mut record)? {
        // Concatenated files repeat the header, each perhaps with a byte order mark.
        let is_header = record.iter().map(|cell| cell.trim_start_matches('\u{feff}')).eq(&header);
        if width(&record) == 0 || (is_header && columns.len() > 1) {
            continue;
        }
        let mut read_row = || {
            check_width(&record, columns.len(), header_line)?;
            visit(&builder.build(line, columns.iter().map(|(_, at)| Cell::Text(&record[*at])))?)
        };
        read_row().with_context(|| format!("line {line}"))?;
        last_line = Some(line);
    }
    let unterminated_line = last_line.filter(|line| reader.get_ref().end_line == Some(*line));
    Ok(Format::Csv { header_line, unterminated_line })
}

/// Names and field numbers, sorted by name.
fn columns(header: &StringRecord) -> Vec<(String, usize)> {
    let mut columns = Vec::from_iter((0..width(header)).map(|at| match header[at].trim() {
        "" => (format!("column_{}", at + 1), at),
        name => (name.to_owned(), at),
    }));
    columns.sort_unstable();
    columns
}

/// The number of fields without the blank ones at the end.
fn width(record: &StringRecord) -> usize {
    record.len() - record.iter().rev().take_while(|cell| cell.trim().is_empty()).count()
}

fn check_width(record: &StringRecord, columns: usize, header_line: u64) -> Result<(), Refusal> {
    if (width(record)..=record.len()).contains(&columns) {
        return Ok(());
    }
    Err(malformed(format!(
        "the row has {} fields, but the header in line {header_line} has {columns}; fix the row, or give \
         --header-line or --delimiter",
        record.len()
    )))
}

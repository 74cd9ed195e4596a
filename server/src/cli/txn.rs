//! `millrace txn`: a small script of reads and writes, for trying conflicts by hand.

mod read;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use cli_support::stream_argument::CheckedIds;
use client::async_client::Client;
use client::{Transaction, conflict_key};
use common::catalog::{Catalog, Kind};
use common::internal::Selector;
use common::record::Record;
use common::{Code, IdempotencyId, Refusal, StreamId, Version};
use serde_json::json;

use self::read::Read;
use super::connect::{ConnectArgs, block_on};
use super::exit::Exit;
use super::lines::{Lines, check_size, excerpt, malformed};
use super::output::Output;
use super::writer::Writer;

/// `\xNN` takes four bytes of a script.
const ESCAPE_EXPANSION: usize = 4;
/// The longest statement is `put STREAM KEY VALUE`.
const STATEMENT_WORDS_MAX: usize = 4;

/// Runs transactions from a script.
#[derive(Args, Debug)]
#[command(after_help = "Statements, one per line:\n  \
    at VERSION | at now           sets the read version (default: now)\n  \
    read KEY | read BEGIN END     declares a read of a key or half-open range\n  \
    read-row TABLE KEY            declares a read of a table's row\n  \
    write KEY | write BEGIN END   declares a write of a key or half-open range\n  \
    append STREAM VALUE           adds a record without a key\n  \
    put STREAM KEY VALUE          adds a keyed record\n  \
    delete STREAM KEY             adds a tombstone\n  \
    id 32-HEX-DIGITS              sets the idempotency id\n  \
    commit                        commits and prints the outcome; implied at the end\n\n\
    `read` also covers the rows with those keys in all tables. A typed table's keys are JSON, as in [12].\n\
    A line that starts with # is a comment. In keys and values, \\xNN is a byte and \\_ a space.\n\
    A conflict does not stop the script; the exit code is that of the last commit.\n\n\
    Example:\n  printf 'read a\\nwrite a\\nput orders a 1\\ncommit\\n' | millrace txn --dir ./data")]
pub(crate) struct TxnArgs {
    /// Script file (default: stdin).
    script: Option<PathBuf>,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Runs `txn`. A conflict is exit code 1.
///
/// # Errors
/// What is wrong with the script, or why there is no verdict.
pub(crate) fn run(args: &TxnArgs, output: Output) -> Result<Exit> {
    block_on(async {
        let mut lines = Lines::open(args.script.as_deref(), ESCAPE_EXPANSION)?;
        let client = args.connect.open().await?;
        let mut draft = Draft::default();
        let mut ids = CheckedIds::default();
        let mut writer = Writer::new(&client).await?;
        let mut exits = Exits::default();
        while let Some(line) = lines.next().await? {
            let at = || lines.locate(line.number);
            let text = text_of(&line.bytes).map_err(malformed).with_context(at)?;
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let at = || format!("{}: {}", at(), excerpt(text));
            if text == "commit" {
                exits.add(
                    std::mem::take(&mut draft).commit(&client, output).await.with_context(at)?,
                );
            } else {
                draft
                    .take(&client, &mut ids, &mut writer, text)
                    .await
                    .map_err(with_code)
                    .with_context(at)?;
                draft.last_line = Some(line.number);
            }
        }
        if let Some(number) = draft.last_line {
            exits.add(draft.commit(&client, output).await.with_context(|| lines.locate(number))?);
        }
        client.close().await;
        Ok(exits.finish())
    })
}

/// The outcomes of a script's commits.
#[derive(Default)]
struct Exits {
    last: Option<Exit>,
    refused_count: u64,
}

impl Exits {
    fn add(&mut self, exit: Exit) {
        self.refused_count += u64::from(exit == Exit::No);
        self.last = Some(exit);
    }

    /// A program may have retried the refused commits through stdin, so they do not fail the script.
    fn finish(self) -> Exit {
        let last = self.last.unwrap_or(Exit::Done);
        if last == Exit::Done && self.refused_count > 0 {
            tracing::warn!("{} of the script's commits stored nothing", self.refused_count);
        }
        last
    }
}

fn text_of(line: &[u8]) -> Result<&str> {
    let text = str::from_utf8(line).context(r"save the script as UTF-8, or write bytes as \xNN")?;
    let text = text.trim();
    // Otherwise a leading comment would hide a whole script with CR line endings.
    ensure!(!text.contains('\r'), "lines must end with LF or CRLF, not CR");
    Ok(text)
}

/// An error without a code is a syntax error.
fn with_code(error: anyhow::Error) -> anyhow::Error {
    if error.is::<client::Error>() || error.is::<millrace_client::Error>() || error.is::<Refusal>()
    {
        error
    } else {
        malformed(error).into()
    }
}

#[derive(Default)]
struct Draft {
    transaction: Transaction,
    read_version: Option<Version>,
    /// In the order of the script, with the table of a `read-row`.
    reads: Vec<(Option<StreamId>, Read)>,
    repeat: Option<client::Repeat>,
    /// The stored keys of puts and deletes.
    written: Vec<(StreamId, Vec<u8>)>,
    /// The total size of the keys and values.
    bytes: usize,
    last_line: Option<u64>,
}

impl Draft {
    async fn take(
        &mut self,
        client: &Client,
        ids: &mut CheckedIds,
        writer: &mut Writer,
        line: &str,
    ) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().take(STATEMENT_WORDS_MAX + 1).collect();
        let mut bytes = |word: &str| {
            // A lower bound first, so that an oversized word is not copied.
            let escaped = word.matches('\\').count() * (ESCAPE_EXPANSION - 1);
            check_size(word.len().saturating_sub(escaped))?;
            let bytes = unescape(word)?;
            self.bytes += bytes.len();
            check_size(self.bytes)?;
            anyhow::Ok(bytes)
        };
        match words[..] {
            ["at", "now"] => self.read_version = Some(client.read_version().await?),
            ["at", version] => {
                let number = version.trim_start_matches('v').parse();
                self.read_version = Some(Version(number.context("expected a version or `now`")?));
            }
            ["read", key] => self.reads.push((None, Read::Key(bytes(key)?))),
            ["read", begin, end] => {
                self.reads.push((None, Read::Range(bytes(begin)?, bytes(end)?)))
            }
            ["read-row", name, key] => {
                let (table, key) = find_row(client, name, bytes(key)?).await?;
                self.reads.push((Some(table), Read::Key(key)));
            }
            ["write", key] => {
                self.transaction.write_point(&bytes(key)?);
            }
            ["write", begin, end] => {
                self.transaction.write(&bytes(begin)?, &bytes(end)?);
            }
            ["append", stream, value] => {
                self.transaction.append(ids.find(client, stream).await?, bytes(value)?);
            }
            ["put", stream, key, value] => {
                let stream = ids.find(client, stream).await?;
                let record = Record::put(bytes(key)?, bytes(value)?);
                self.write_row(stream, writer.prepare(stream, record).await?);
            }
            ["delete", stream, key] => {
                let stream = ids.find(client, stream).await?;
                let record = Record::delete(bytes(key)?);
                self.write_row(stream, writer.prepare(stream, record).await?);
            }
            ["id", id] => {
                self.repeat = Some(self.transaction.idempotency_id(parse_id(id)?).watch_repeat());
            }
            // Keys and values may start with #, so a trailing comment would be ambiguous.
            _ if words.iter().any(|word| word.starts_with('#')) => {
                bail!("a comment needs its own line")
            }
            [
                "at" | "read" | "read-row" | "write" | "append" | "put" | "delete" | "id"
                | "commit",
                ..,
            ] => {
                bail!(r"wrong number of arguments (write a space as \_); see `millrace txn --help`")
            }
            _ => bail!("unknown statement; see `millrace txn --help`"),
        }
        Ok(())
    }

    fn write_row(&mut self, stream: StreamId, record: Record) {
        self.transaction.record(stream, &record);
        self.written.push((stream, record.key.into()));
    }

    /// A table's rows conflict under keys of their own. Returns the statement of each declared read.
    async fn declare_reads(&mut self, client: &Client) -> Result<Vec<u32>> {
        let mut catalog = Catalog::default();
        let mut tables = Vec::new();
        if self.reads.iter().any(|(table, _)| table.is_none()) {
            catalog = client.handle().look_up(vec![Selector::Tables]).await?;
            tables =
                tables_to_read(client, &catalog, |table| self.updates(&catalog, table)).await?;
        }
        let mut statements = Vec::new();
        for (statement, (table, read)) in (0..).zip(&self.reads) {
            let mut declare = |table: Option<StreamId>, read: &Read| {
                let prefix = table.map(|table| conflict_key(table, b"")).unwrap_or_default();
                read.declare(&mut self.transaction, &prefix);
                statements.push(statement);
            };
            let mut covers_rows = false;
            for other in tables.iter().filter(|_| table.is_none()) {
                if let Some(rows) = read.in_table(catalog.codec(*other)) {
                    declare(Some(*other), &rows);
                    covers_rows = true;
                }
            }
            // The commit refuses a range that is inverted in every table.
            if !(covers_rows && read.is_inverted()) {
                declare(*table, read);
            }
        }
        Ok(statements)
    }

    /// Whether the script writes a row of the table that a `read` covers.
    fn updates(&self, catalog: &Catalog, table: StreamId) -> bool {
        let reads = self.reads.iter().filter(|(table, _)| table.is_none());
        reads.filter_map(|(_, read)| read.in_table(catalog.codec(table))).any(|rows| {
            self.written.iter().any(|(stream, key)| *stream == table && rows.covers(key))
        })
    }

    async fn commit(mut self, client: &Client, output: Output) -> Result<Exit> {
        let statements = self.declare_reads(client).await?;
        if !self.reads.is_empty() && self.read_version.is_none() {
            self.read_version = Some(client.read_version().await?);
        }
        if let Some(version) = self.read_version {
            self.transaction.read_version(version);
        }
        self.transaction.report_conflicts();
        match client.commit(self.transaction).await {
            Ok(committed) => {
                let offsets: Vec<_> = committed
                    .offsets
                    .iter()
                    .map(|(stream, offset)| json!([stream.0, offset.map(|offset| offset.0)]))
                    .collect();
                let is_repeat = self.repeat.is_some_and(|repeat| repeat.happened());
                let json = json!({
                    "outcome": "committed",
                    "repeat": is_repeat,
                    "version": committed.position.version.0,
                    "index": committed.position.index,
                    "offsets": offsets,
                });
                let note = if is_repeat { " (a repeat; nothing was stored)" } else { "" };
                output.print(&json, || format!("committed at {}{note}", committed.position))?;
                Ok(Exit::Done)
            }
            Err(error) if matches!(error.code(), Code::Conflict | Code::TooOld) => {
                let conflicts = match &error {
                    client::Error::Retry { conflicts, .. } => &conflicts[..],
                    _ => &[],
                };
                let ranges = conflicts.iter().filter_map(|index| statements.get(*index as usize));
                let ranges = Vec::from_iter(BTreeSet::from_iter(ranges));
                let name = error.code().name();
                let json = json!({"outcome": name, "conflicting_reads": ranges});
                output.print(&json, || match ranges.is_empty() {
                    true => error.to_string(),
                    false => format!("{error} (reads {ranges:?})"),
                })?;
                Ok(Exit::No)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The table of a name, and a key as that table stores it.
async fn find_row(client: &Client, name: &str, key: Vec<u8>) -> Result<(StreamId, Vec<u8>)> {
    let missing = || Refusal::new(Code::UnknownStream, format!("no table is named {name:?}"));
    let table = client.handle().find_of_kind(name.to_owned(), Kind::Table).await?;
    let table = table.ok_or_else(missing)?;
    let catalog = client.handle().look_up(vec![Selector::Id(table)]).await?;
    Ok((table, catalog.codec(table).store(key.into())?.to_vec()))
}

/// Leaves out the tables that a policy forbids to read. One in which the script `updates` a key that it has
/// read stays, so that the commit is refused rather than unprotected.
async fn tables_to_read(
    client: &Client,
    catalog: &Catalog,
    updates: impl Fn(StreamId) -> bool,
) -> Result<Vec<StreamId>> {
    let all = Vec::from_iter(catalog.tables());
    let version = client.read_version().await?;
    let is_denied = async |tables: &[StreamId]| {
        let mut pull = client.pull(tables.to_vec(), version.minus_saturating(1)).await?;
        let pulled = pull.next_until(version).await;
        anyhow::Ok(pulled.is_err_and(|error| error.code() == Code::PermissionDenied))
    };
    if all.is_empty() || !is_denied(&all).await? {
        return Ok(all);
    }
    let mut readable = Vec::new();
    for table in all {
        readable.extend((updates(table) || !is_denied(&[table]).await?).then_some(table));
    }
    Ok(readable)
}

fn parse_id(hex: &str) -> Result<IdempotencyId> {
    let number = u128::from_str_radix(hex, 16).context("expected up to 32 hex digits")?;
    Ok(IdempotencyId(number.to_be_bytes()))
}

fn unescape(word: &str) -> Result<Vec<u8>> {
    let (mut out, mut rest) = (Vec::new(), word.as_bytes());
    while let [first, tail @ ..] = rest {
        rest = match (first, tail) {
            (b'\\', [b'x', high, low, after @ ..]) => {
                let digits = std::str::from_utf8(&[*high, *low])?.to_owned();
                out.push(u8::from_str_radix(&digits, 16).context(r"\x needs two hex digits")?);
                after
            }
            (b'\\', [b'_', after @ ..]) => {
                out.push(b' ');
                after
            }
            (byte, after) => {
                out.push(*byte);
                after
            }
        };
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_bytes() {
        assert_eq!(unescape(r"a\x00\xffb\_c\").unwrap(), b"a\x00\xffb c\\");
        assert!(unescape(r"\xzz").is_err());
        assert_eq!(parse_id("0f").unwrap().0[15], 15);
    }
}

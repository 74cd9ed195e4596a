//! Assembles wal2json messages into transactions. A transaction may span files.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::io::BufRead;

use anyhow::{Context, Result};
use common::{Code, Refusal};

use super::message::{Message, malformed, timestamp_us};
use super::multiline::Multiline;
use crate::change::{Action, UpstreamTransaction};
use crate::lines::Lines;
use crate::lsn::Lsn;
use crate::resume::REPEAT_WINDOW_MAX;

/// Memory for a transaction, including the old rows that are not stored.
const MEMORY_BYTES_MAX: usize = 512 << 20;

const NO_BEGIN: &str = "the transaction has no begin (\"B\") line: pass the preceding file first, or capture \
                        with -o include-transaction=1";
const NO_KEY: &str = "no primary key information, so changes are stored as appends without a key; if the \
                      table has one, capture with -o include-pk=1";
const FORMAT_1: &str =
    "wal2json format 1 omits TRUNCATE and the NULLs of old rows; prefer -o format-version=2";
const NO_IDENTITY: &str = "the transaction has neither an xid nor an LSN, so it is stored again if a \
    restarted pg_recvlogical repeats it; capture with -o include-lsn=1";
const BAD_TIMESTAMP: &str =
    "the timestamp is not ISO 8601 with a UTC offset, so records get no event time";

#[derive(Default)]
pub(crate) struct Assembler {
    open: Option<Open>,
    /// The start of the unparsed part of the current line.
    offset: usize,
    multiline: Option<Multiline>,
    /// The source's stored LSN. The tail of a transaction up to it needs no begin line.
    ingested_through: Option<Lsn>,
    /// A transaction with more bytes of new rows cannot commit, so it is refused before they are copied.
    row_bytes_max: usize,
    /// The latest commits without an LSN.
    recent_xids: VecDeque<u64>,
    warned: BTreeSet<&'static str>,
}

/// A transaction whose commit has not been read yet.
struct Open {
    transaction: UpstreamTransaction,
    row_bytes: usize,
    memory_bytes: usize,
}

/// The begin or commit of a transaction with this LSN.
pub(crate) struct Boundary(pub(crate) Option<Lsn>);

impl Assembler {
    pub(crate) fn new(ingested_through: Option<Lsn>, row_bytes_max: usize) -> Self {
        Self { ingested_through, row_bytes_max, ..Self::default() }
    }

    /// The next complete transaction, or `None` at the end of this file.
    pub(crate) fn next_transaction(
        &mut self,
        lines: &mut Lines<impl BufRead>,
    ) -> Result<Option<UpstreamTransaction>> {
        // A transaction with an invalid line must never complete.
        self.read(lines).inspect_err(|_| self.open = None).with_context(|| lines.to_string())
    }

    /// Checks that the input did not end inside a transaction.
    pub(crate) fn finish(&mut self) -> Result<()> {
        if let Some(object) = self.multiline.take() {
            self.interrupt(&object)?;
        }
        let Some(Open { transaction, .. }) = self.open.take() else { return Ok(()) };
        let detail = format!(
            "{} has no end: the capture is cut off. Run again when it is complete, or use --follow",
            describe(&transaction)
        );
        Err(malformed(detail)).context(transaction.origin)
    }

    fn read(&mut self, lines: &mut Lines<impl BufRead>) -> Result<Option<UpstreamTransaction>> {
        loop {
            while let Some(message) = self.next_message(lines.current(), &*lines)? {
                if let Some(transaction) = self.handle(message, &*lines)? {
                    return Ok(Some(transaction));
                }
            }
            self.offset = 0;
            if !lines.advance()? {
                return Ok(None);
            }
            if let Some(transaction) = self.continue_multiline(lines.current())? {
                return Ok(Some(transaction));
            }
        }
    }

    /// `None` at the end of the line, which may be inside an object.
    fn next_message<'a>(
        &mut self,
        line: &'a [u8],
        at: &dyn Display,
    ) -> Result<Option<Message<'a>>, Refusal> {
        let rest = line.get(self.offset..).unwrap_or_default();
        Message::parse(line, &mut self.offset).or_else(|error| {
            self.multiline = Some(Multiline::begin(rest, at.to_string()).ok_or(error)?);
            Ok(None)
        })
    }

    fn continue_multiline(&mut self, line: &[u8]) -> Result<Option<UpstreamTransaction>> {
        let Some(mut object) = self.multiline.take() else { return Ok(None) };
        if Multiline::is_start(line) {
            return self.interrupt(&object).map(|()| None);
        }
        let end = object.push(line)?;
        self.offset = end.unwrap_or(line.len());
        if end.is_none() {
            self.multiline = Some(object);
            return Ok(None);
        }
        let Some(message) = Message::parse(&object.text, &mut 0)? else { return Ok(None) };
        Ok(self.handle(message, &object.origin)?)
    }

    /// The object has no end. It counts as a begin without a commit, which only a restart may follow.
    fn interrupt(&mut self, object: &Multiline) -> Result<()> {
        let cut_off = || malformed("the line is cut off");
        let head = object.head().ok_or_else(cut_off).context(object.origin.clone())?;
        let message = Message::parse(&head, &mut 0)?.ok_or_else(cut_off)?;
        Ok(self.begin(&message, None, &object.origin)?)
    }

    fn handle(
        &mut self,
        mut message: Message<'_>,
        at: &dyn Display,
    ) -> Result<Option<UpstreamTransaction>, Refusal> {
        let time_us = message.timestamp.as_deref().and_then(timestamp_us);
        if time_us.is_none() && message.timestamp.is_some() {
            self.warn_once(BAD_TIMESTAMP, at);
        }
        if let Some(changes) = message.change.take() {
            self.warn_once(FORMAT_1, at);
            self.begin(&message, time_us, at)?;
            for change in changes {
                if let Some(change) = change.into_message()? {
                    self.add(change, time_us, at)?;
                }
            }
            // A non-transactional message looks like a transaction without changes or an LSN.
            let transaction = self.commit(&message)?;
            return Ok(Some(transaction).filter(|it| it.lsn.is_some() || !it.changes.is_empty()));
        }
        let lsn = message.nextlsn.or(message.lsn);
        match message.action.as_deref() {
            None => {
                return Err(malformed("not wal2json: the object has no \"action\" or \"change\""));
            }
            Some("M") => {}
            Some("B") => self.begin(&message, time_us, at)?,
            // If this tail is not in the log after all, its commit has a higher LSN and is refused.
            Some(_) if self.open.is_none() && lsn.is_some() && lsn <= self.ingested_through => {}
            Some("C") => return self.commit(&message).map(Some),
            Some(_) => self.add(message, time_us, at)?,
        }
        Ok(None)
    }

    fn begin(
        &mut self,
        message: &Message<'_>,
        commit_time_us: Option<i64>,
        at: &dyn Display,
    ) -> Result<(), Refusal> {
        let (xid, lsn) = (message.xid.unwrap_or(0), message.nextlsn);
        if let Some(Open { transaction: broken, .. }) = &self.open {
            // A restarted `pg_recvlogical` goes back to the interrupted transaction or an earlier one.
            let is_restart = match lsn.zip(broken.lsn) {
                Some((next, broken)) => next <= broken,
                None => xid != 0 && (xid == broken.xid || self.recent_xids.contains(&xid)),
            };
            if !is_restart {
                return Err(malformed(format!(
                    "{} ({}) has no commit before the next begin: lines are missing, or the capture was \
                     restarted without -o include-lsn=1",
                    describe(broken),
                    broken.origin
                )));
            }
        }
        if xid == 0 && lsn.is_none() {
            self.warn_once(NO_IDENTITY, at);
        }
        let origin = at.to_string();
        let transaction =
            UpstreamTransaction { origin, xid, lsn, commit_time_us, changes: Vec::new() };
        self.open = Some(Open { transaction, row_bytes: 0, memory_bytes: 0 });
        Ok(())
    }

    fn add(
        &mut self,
        message: Message<'_>,
        time_us: Option<i64>,
        at: &dyn Display,
    ) -> Result<(), Refusal> {
        let open = self.open.as_mut().ok_or_else(|| malformed(NO_BEGIN))?;
        open.row_bytes += message.row_bytes();
        check_size(open.row_bytes, "transaction_bytes_max", self.row_bytes_max)?;
        let has_key_information = message.has_key_information();
        let change = message.into_change(time_us)?;
        open.memory_bytes += change.memory_bytes();
        check_size(open.memory_bytes, "the memory limit", MEMORY_BYTES_MAX)?;
        let needs_key = change.action != Action::Truncate;
        open.transaction.changes.push(change);
        if needs_key && !has_key_information {
            self.warn_once(NO_KEY, at);
        }
        Ok(())
    }

    fn commit(&mut self, message: &Message<'_>) -> Result<UpstreamTransaction, Refusal> {
        let mut transaction = self.open.take().ok_or_else(|| malformed(NO_BEGIN))?.transaction;
        let other_xid =
            transaction.xid != 0 && message.xid.is_some_and(|xid| xid != transaction.xid);
        let other_lsn =
            message.nextlsn.zip(transaction.lsn).is_some_and(|(end, begin)| end != begin);
        if other_xid || other_lsn {
            return Err(malformed(format!(
                "the commit does not belong to {} ({}): lines or a file are missing",
                describe(&transaction),
                transaction.origin
            )));
        }
        transaction.lsn = message.nextlsn.or(transaction.lsn).or(message.lsn);
        if transaction.lsn.is_none() {
            if self.recent_xids.len() == REPEAT_WINDOW_MAX {
                self.recent_xids.pop_front();
            }
            self.recent_xids.push_back(transaction.xid);
        }
        Ok(transaction)
    }

    fn warn_once(&mut self, warning: &'static str, at: &dyn Display) {
        if self.warned.insert(warning) {
            tracing::warn!("{at}: {warning}");
        }
    }
}

/// Moves to the next begin or commit. Errors are left for the pass that ingests the file.
pub(crate) fn next_boundary(lines: &mut Lines<impl BufRead>) -> Option<Boundary> {
    let mut multiline: Option<Multiline> = None;
    while lines.advance().ok()? {
        let line = lines.current();
        let joined;
        let parsed = match multiline.take().filter(|_| !Multiline::is_start(line)) {
            Some(mut object) => {
                if object.push(line).ok()?.is_none() {
                    multiline = Some(object);
                    continue;
                }
                joined = object.text;
                Message::parse(&joined, &mut 0)
            }
            None => Message::parse(line, &mut 0).inspect_err(|_| {
                multiline =
                    Multiline::begin(line, String::new()).filter(|_| Multiline::is_start(line));
            }),
        };
        let Ok(Some(message)) = parsed else { continue };
        let is_boundary = matches!(message.action.as_deref(), Some("B" | "C"));
        if is_boundary || message.nextlsn.is_some() {
            return Some(Boundary(message.nextlsn.or(message.lsn)));
        }
    }
    None
}

fn check_size(bytes: usize, name: &str, limit: usize) -> Result<(), Refusal> {
    if bytes <= limit {
        return Ok(());
    }
    let detail = format!("the transaction has at least {bytes} bytes; {name} is {limit}");
    Err(Refusal::new(Code::TransactionTooLarge, detail))
}

fn describe(transaction: &UpstreamTransaction) -> String {
    match transaction.xid {
        0 => "the transaction".to_owned(),
        xid => format!("xid {xid}"),
    }
}

//! Reading one stream by offset, a page at a time and in either direction.

use core::ops::{ControlFlow, Range};
use std::collections::VecDeque;

use client::handle::SessionHandle;
use client::{Error, PullFrom};
use common::message::{Place, StreamState};
use common::record::RecordRef;
use futures_util::future::try_join;

use crate::schema::TypedTables;
use crate::{Bytes, Code, Database, Delivered, Offset, Result, Stream};

const DEFAULT_LIMIT: u64 = 1000;
/// A page ends with the record that exceeds this size.
const PAGE_BYTES_MAX: u64 = 2 << 20;
const PULL_BYTES_MAX: u64 = 256 << 10;
/// What a record counts for beside its bytes. It covers the name of its stream in a gateway's response.
const RECORD_OVERHEAD_BYTES: u64 = 320;
/// The log reads only forwards, so a reverse page is read in parts that double from this many records.
const FIRST_PART_RECORDS: u64 = 32;

/// What [`Database::read_stream`] reads. The default is the oldest 1,000 retained records.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct ReadOptions {
    offset: Option<Offset>,
    limit: Option<u64>,
    is_reverse: bool,
}

/// Consecutive records of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// In the direction of the read.
    pub records: Vec<Delivered>,
    /// The page ended at its limit or at about 2 MiB, and further records follow in its direction.
    pub has_more: bool,
    /// The offsets of all retained records, as from [`Database::offsets`].
    pub offsets: Range<Offset>,
}

struct PageReader<'a> {
    session: &'a SessionHandle,
    state: StreamState,
}

impl Database {
    /// Reads a page of a stream, which has every acknowledged record. Fails with [`Code::Trimmed`] if the
    /// given offset is gone.
    pub async fn read_stream(&self, stream: &Stream, options: ReadOptions) -> Result<Page> {
        let (id, session) = (stream.id_in(self)?, &self.0.session);
        if options.limit == Some(0) {
            return Err(crate::Error::new(Code::Malformed, "limit must be at least 1"));
        }
        if let Some(offset @ Offset(1..)) = options.offset
            && let Some(warning) = self.check_offset(stream, offset).await?
        {
            tracing::warn!(stream = stream.name(), offset = offset.0, "{warning}");
        }
        let read = || async {
            let describe =
                async { session.describe_at(vec![id], session.read_version().await?).await };
            let (states, ()) = try_join(describe, session.check_not_deleted(vec![id])).await?;
            let first = states[0].first_offset;
            if let Some(offset) = options.offset.filter(|offset| *offset < first) {
                let detail = format!("{:?} begins at {first}, after {offset}", stream.name);
                return Err(Error::new(Code::Trimmed, detail));
            }
            // The next attempt starts from what a concurrent trim has left.
            PageReader { session, state: states[0] }.read(options).await.map_err(
                |error| match error.code() {
                    Code::Trimmed => Error::new(Code::TooOld, error.to_string()),
                    _ => error,
                },
            )
        };
        let mut page = self.retrying(read).await?;
        TypedTables::among(&[stream]).show_keys(&mut page.records);
        Ok(page)
    }
}

impl PageReader<'_> {
    async fn read(&self, options: ReadOptions) -> Result<Page, Error> {
        let StreamState { first_offset, next_offset, .. } = self.state;
        let limit = options.limit.unwrap_or(DEFAULT_LIMIT);
        let (mut begin, mut end) = (first_offset.0, next_offset.0);
        let records = if options.is_reverse {
            end = options.offset.map_or(end, |last| end.min(last.0.saturating_add(1)));
            self.backwards(begin.max(end.saturating_sub(limit))..end).await?
        } else {
            begin = options.offset.map_or(begin, |first| first.0.min(end));
            self.forwards(begin..end.min(begin.saturating_add(limit))).await?
        };
        let has_more = (records.len() as u64) < end - begin;
        Ok(Page { records, has_more, offsets: first_offset..next_offset })
    }

    async fn forwards(&self, offsets: Range<u64>) -> Result<Vec<Delivered>, Error> {
        let (mut records, mut page_bytes) = (Vec::new(), 0);
        let keep = |record, bytes| {
            records.push(record);
            page_bytes += bytes;
            if page_bytes > PAGE_BYTES_MAX {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        self.visit(offsets, keep).await?;
        Ok(records)
    }

    async fn backwards(&self, mut rest: Range<u64>) -> Result<Vec<Delivered>, Error> {
        let (mut records, mut page_bytes) = (Vec::new(), 0);
        while !rest.is_empty() && page_bytes <= PAGE_BYTES_MAX {
            let count = FIRST_PART_RECORDS + records.len() as u64;
            let begin = rest.start.max(rest.end.saturating_sub(count));
            let mut part = VecDeque::<(Delivered, u64)>::new();
            let keep = |record, bytes| {
                part.push_front((record, bytes));
                page_bytes += bytes;
                while let Some((_, bytes)) =
                    part.pop_back_if(|(_, bytes)| page_bytes - *bytes > PAGE_BYTES_MAX)
                {
                    page_bytes -= bytes;
                }
                ControlFlow::Continue(())
            };
            self.visit(begin..rest.end, keep).await?;
            records.extend(part.into_iter().map(|(record, _)| record));
            rest.end = begin;
        }
        Ok(records)
    }

    /// Visits the records in ascending order, each with its size.
    async fn visit(
        &self,
        mut rest: Range<u64>,
        mut visit: impl FnMut(Delivered, u64) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let StreamState { stream, first_offset, last_version, trimmed_through, .. } = self.state;
        let mut after = match Offset(rest.start) {
            _ if rest.is_empty() => return Ok(()),
            start if start == first_offset => trimmed_through,
            start => self.session.locate(stream, Place::Offset(start)).await?.0,
        };
        let mean_bytes = self.state.bytes / self.state.next_offset.since(first_offset);
        let bytes_max = (mean_bytes + RECORD_OVERHEAD_BYTES).saturating_mul(rest.end - rest.start);
        let from = PullFrom::after(vec![stream], after).bytes_max(bytes_max.min(PULL_BYTES_MAX));
        let mut reader = self.session.reader(from).await?;
        'pulls: while after < last_version {
            let pulled = reader.next(last_version).await?;
            for run in pulled.batches.iter().flat_map(|batch| batch.runs()) {
                // Locating moves a trimmed offset forward.
                let Some(skipped) = rest.start.checked_sub(run.offset.0) else { break 'pulls };
                for record in run.records().skip(skipped as usize) {
                    let (offset, record) = record?;
                    let bytes = RECORD_OVERHEAD_BYTES + record.encoded.len() as u64;
                    let delivered =
                        Delivered { stream, offset, position: run.position, record: copy(&record) };
                    rest.start += 1;
                    if visit(delivered, bytes).is_break() || rest.is_empty() {
                        return Ok(());
                    }
                }
            }
            after = pulled.through;
        }
        Err(Error::new(
            Code::Trimmed,
            format!("{stream} has lost {} to a trim", Offset(rest.start)),
        ))
    }
}

impl ReadOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Begins with the record at this offset.
    pub const fn offset(self, offset: Offset) -> Self {
        Self { offset: Some(offset), ..self }
    }

    /// At most so many records.
    pub const fn limit(self, records: u64) -> Self {
        Self { limit: Some(records), ..self }
    }

    /// Reads towards older records, by default from the newest.
    pub const fn reverse(self) -> Self {
        Self { is_reverse: true, ..self }
    }
}

/// A slice would keep the whole version in memory.
fn copy(record: &RecordRef<'_>) -> crate::Record {
    let encoded = Bytes::copy_from_slice(record.encoded);
    let copy = common::record::records(&encoded).next();
    copy.and_then(Result::ok).expect("it was decoded before")
}

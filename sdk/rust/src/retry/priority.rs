//! Keeps a slow transaction from losing forever to fast ones in other processes, as wound-wait does.
//!
//! After several conflicts, a transaction commits a priority request that declares its lost ranges written.
//! That aborts the competing attempts. After any conflict, a transaction looks for requests of older ones on
//! its ranges, and pauses for as long as they ask. Writers that read nothing never conflict, so never pause.
//!
//! Requests are records of the stream `__priority`, format 1, big-endian:
//!
//! ```text
//! value   = u8 format | u64 read version of the first conflict | u64 random | u32 pause in microseconds
//! headers = (begin, end) of each conflict range; an empty end for a single key
//! ```

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Buf;
use client::{Error, PullFrom};
use common::Backoff;
use common::retention::Policy;

use crate::range::ConflictRange;
use crate::{Database, Record, StreamId, Version, lock};

const STREAM_NAME: &str = "__priority";
const RETENTION: Policy = Policy { age_ms: 60_000, bytes: 0 };
const FORMAT: u8 = 1;
const CONFLICTS_BEFORE_REQUEST: u32 = 5;
const BACKOFF_MS_MAX: u64 = 10;
const RANGES_MAX: usize = 32;
/// No attempt that takes longer than the conflict window can commit.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// One transaction's conflicts so far.
#[derive(Debug, Default)]
pub(super) struct Priority {
    request: Request,
    conflict_count: u32,
    /// Requests through this version are over, or were obeyed.
    seen_through: Version,
    backoff: Backoff,
}

#[derive(Debug, Default, PartialEq)]
struct Request {
    /// Lower is older.
    age: (Version, u64),
    pause: Duration,
    ranges: BTreeSet<ConflictRange>,
}

impl Priority {
    /// An attempt that `took` so long has failed on the `lost` ranges.
    pub(super) fn record<'a>(
        &mut self,
        read_version: Version,
        took: Duration,
        lost: impl Iterator<Item = &'a ConflictRange>,
    ) {
        let ranges: BTreeSet<_> = lost.take(RANGES_MAX).cloned().collect();
        if ranges.is_empty() {
            return;
        }
        let earlier = core::mem::replace(&mut self.request.ranges, ranges);
        self.request
            .ranges
            .extend(earlier.into_iter().take(RANGES_MAX - self.request.ranges.len()));
        self.conflict_count += 1;
        self.seen_through = read_version;
        // Each request that did not help asks for more.
        let factor = 2 + self.conflict_count.saturating_sub(CONFLICTS_BEFORE_REQUEST);
        self.request.pause = took.saturating_mul(factor).min(PAUSE_MAX);
    }

    /// Waits until the next attempt has a fair chance.
    pub(super) async fn wait(&mut self, db: &Database) {
        if self.conflict_count == 0 {
            return;
        }
        if self.request.age.0 == Version::ZERO {
            self.request.age = (self.seen_through, lock(&db.0.rng).next());
        }
        let is_starving = self.conflict_count >= CONFLICTS_BEFORE_REQUEST;
        if !is_starving {
            db.back_off(&mut self.backoff, BACKOFF_MS_MAX).await;
        }
        // Errors only cost fairness, and the next attempt reports a cluster that is down.
        let Ok(stream) = open_stream(db).await else { return };
        while let Ok(Some(pause)) = self.requested_pause(db, stream).await {
            db.0.clock.sleep(pause).await;
        }
        if is_starving {
            let mut transaction = client::Transaction::new();
            transaction.at_most_once().record(stream, &self.request.encode());
            self.request.ranges.iter().for_each(|range| range.declare_write(&mut transaction));
            let _failed = db.0.session.commit(transaction).await;
        }
    }

    async fn requested_pause(
        &mut self,
        db: &Database,
        stream: StreamId,
    ) -> Result<Option<Duration>, Error> {
        let latest = db.0.session.read_version().await?;
        let from =
            PullFrom::after(vec![stream], self.seen_through).bytes_max(db.0.knobs.pull_bytes_max);
        let (mut reader, mut pause) = (db.0.session.reader(from).await?, None);
        while self.seen_through < latest {
            let pulled = reader.next(latest).await?;
            self.seen_through = pulled.through;
            for batch in pulled.batches {
                let requests =
                    batch.records()?.into_iter().filter_map(|found| Request::decode(found.record));
                pause = pause.max(
                    requests
                        .filter(|other| other.precedes(&self.request))
                        .map(|other| other.pause)
                        .max(),
                );
            }
        }
        Ok(pause)
    }
}

impl Request {
    fn precedes(&self, other: &Self) -> bool {
        let overlaps = |range: &ConflictRange| {
            other.ranges.iter().any(|other| other.borrowed().overlaps(range.borrowed()))
        };
        self.age < other.age && self.ranges.iter().any(overlaps)
    }

    fn encode(&self) -> Record {
        let ((version, random), pause_us) = (self.age, self.pause.as_micros() as u32);
        let value = [
            &[FORMAT][..],
            &version.0.to_be_bytes(),
            &random.to_be_bytes(),
            &pause_us.to_be_bytes(),
        ];
        let headers = self
            .ranges
            .iter()
            .cloned()
            .map(|range| (range.begin.into(), range.end.unwrap_or_default().into()));
        Record { headers: headers.collect(), ..Record::append(value.concat()) }
    }

    /// `None` for another format.
    fn decode(Record { mut value, headers, .. }: Record) -> Option<Self> {
        value.try_get_u8().ok().filter(|format| *format == FORMAT)?;
        let age = (Version(value.try_get_u64().ok()?), value.try_get_u64().ok()?);
        let pause = Duration::from_micros(value.try_get_u32().ok()?.into()).min(PAUSE_MAX);
        let ranges = headers.into_iter().take(RANGES_MAX).map(|(begin, end)| ConflictRange {
            begin: begin.into(),
            end: (!end.is_empty()).then(|| end.into()),
        });
        Some(Self { age, pause, ranges: ranges.collect() })
    }
}

async fn open_stream(db: &Database) -> Result<StreamId, Error> {
    if let Some(stream) = *lock(&db.0.priority_stream) {
        return Ok(stream);
    }
    let stream = db.0.session.ensure_internal(STREAM_NAME.to_owned()).await?;
    db.0.session.set_policy(stream, RETENTION).await?;
    Ok(*lock(&db.0.priority_stream).insert(stream))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_frozen() {
        let value = &b"\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\x09"[..];
        let headers = vec![("a".into(), "c".into()), ("k".into(), "".into())];
        let stored = Record { headers, ..Record::append(value) };
        let ranges = [
            ConflictRange { begin: "a".into(), end: Some("c".into()) },
            ConflictRange::point("k".into()),
        ];
        let request = Request {
            age: (Version(7), 8),
            pause: Duration::from_micros(9),
            ranges: ranges.into(),
        };
        assert_eq!(request.encode(), stored);
        assert_eq!(Request::decode(stored), Some(request));
        assert_eq!(Request::decode(Record::append(&value[..20])), None);
    }
}

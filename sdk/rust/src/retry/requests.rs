//! Stores priority requests, and tracks those that are in force.
//!
//! A request goes to `__priority/ID` for each of its tables, which needs only that table's grants. It also
//! goes to `__priority`, for locks and for clients of 0.2.0. Its format is 1, big-endian:
//!
//! ```text
//! value   = u8 format | u64 read version of the first conflict | u64 random | u32 pause in microseconds
//! headers = (begin, end) of each conflict range; an empty end for a single key
//! ```
//!
//! A later request with the same version and random number replaces it.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use bytes::Buf;
use client::{Error, PullFrom, conflict_key};
use common::catalog::priority_name;
use common::retention::Policy;
use futures_util::future::BoxFuture;

use crate::range::ConflictRange;
use crate::{Code, Database, Record, StreamId, Version, lock};

const CLUSTER_STREAM_NAME: &str = "__priority";
const RETENTION: Policy = Policy { age_ms: 60_000, bytes: 0 };
const FORMAT: u8 = 1;
pub(super) const RANGES_MAX: usize = 32;
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Requests in force that are tracked for one scope. The oldest transactions stay.
const TRACKED_MAX: usize = 256;
/// How long a scope is left alone after a denial, each of which the node logs.
const DENIAL_DELAY: Duration = Duration::from_secs(60);

/// Lower is older.
type Age = (Version, u64);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Request {
    pub(super) age: Age,
    pub(super) pause: Duration,
    pub(super) ranges: BTreeSet<ConflictRange>,
}

/// Selects a stream of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Cluster,
    Table(StreamId),
}

/// What a connection knows of each scope.
#[derive(Debug, Default)]
pub(crate) struct Requests(Mutex<BTreeMap<Scope, Tracked>>);

#[derive(Debug, Default)]
struct Tracked {
    /// Set once the stream exists and has its policy.
    stream: Option<StreamId>,
    denied_until: Duration,
    through: Version,
    /// Each with its end, by this process's clock.
    in_force: BTreeMap<Age, (Request, Duration)>,
}

/// The longest remaining pause of the requests that `matter`. Reads the scope's stream through `version`,
/// unless only `staleness` of it is unread.
pub(super) async fn pause_left(
    db: &Database,
    scope: Scope,
    (version, staleness): (Version, Duration),
    matters: impl Fn(&Request) -> bool,
) -> Option<Duration> {
    let stream = match scope {
        Scope::Cluster => scope.attempt(db, scope.open(db)).await?,
        Scope::Table(id) => stream_of(db, id)?,
    };
    let through = scope.with(db, |tracked| tracked.through);
    if elapsed(through, version) > staleness {
        let after = through.max(version.minus_saturating(PAUSE_MAX.as_micros() as u64));
        scope.attempt(db, scope.read(db, stream, after, version)).await;
        // A part that is trimmed must not hide the later requests.
        scope.with(db, |tracked| tracked.through = tracked.through.max(version));
    }
    let now = db.0.clock.now();
    scope.with(db, |tracked| {
        tracked.in_force.retain(|_, (_, end)| *end > now);
        tracked
            .in_force
            .values()
            .filter(|(request, _)| matters(request))
            .map(|(_, end)| *end - now)
            .max()
    })
}

/// `None` until a transaction has sent a request for this table.
pub(super) fn stream_of(db: &Database, table: StreamId) -> Option<StreamId> {
    lock(&db.0.tables).get(&table)?.replica.priority_stream()
}

impl Request {
    pub(super) fn send<'a>(&'a self, db: &'a Database, scope: Scope) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut part = self.clone();
            if let Scope::Table(table) = scope {
                part.ranges.retain(|range| range.table() == Some(table));
            }
            let commit = async {
                let (stream, mut transaction) = (scope.open(db).await?, client::Transaction::new());
                // An internal stream needs a write range, and a withdrawal has no other.
                transaction
                    .at_most_once()
                    .record(stream, &part.encode())
                    .write_point(&conflict_key(stream, b""));
                part.ranges.iter().for_each(|range| range.declare_write(&mut transaction));
                // Nobody waits for a withdrawal.
                db.0.session.commit_detached(transaction).await
            };
            scope.attempt(db, commit).await;
        })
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
        let is_ordered =
            |range: &ConflictRange| range.end.as_ref().is_none_or(|end| *end > range.begin);
        Some(Self { age, pause, ranges: ranges.filter(is_ordered).collect() })
    }
}

impl Scope {
    async fn open(self, db: &Database) -> Result<StreamId, Error> {
        if let Some(stream) = self.with(db, |tracked| tracked.stream) {
            return Ok(stream);
        }
        let name = match self {
            Self::Cluster => CLUSTER_STREAM_NAME.to_owned(),
            Self::Table(table) => priority_name(table),
        };
        let stream = db.0.session.ensure_internal(name).await?;
        db.0.session.set_policy(stream, RETENTION).await?;
        Ok(self.with(db, |tracked| *tracked.stream.insert(stream)))
    }

    async fn read(
        self,
        db: &Database,
        stream: StreamId,
        mut after: Version,
        through: Version,
    ) -> Result<(), Error> {
        let from = PullFrom::after(vec![stream], after).bytes_max(db.0.knobs.pull_bytes_max);
        let mut reader = db.0.session.reader(from).await?;
        while after < through {
            let pulled = reader.next(through).await?;
            let (now, latest) = (db.0.clock.now(), through.max(pulled.through));
            for batch in pulled.batches {
                let requests =
                    batch.records()?.into_iter().filter_map(|found| Request::decode(found.record));
                self.with(db, |tracked| tracked.apply(batch.version, requests, latest, now));
            }
            after = pulled.through;
        }
        Ok(())
    }

    /// Runs `call`, unless this scope was denied recently.
    async fn attempt<T>(
        self,
        db: &Database,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Option<T> {
        if db.0.clock.now() < self.with(db, |tracked| tracked.denied_until) {
            return None;
        }
        let result = call.await;
        if result.as_ref().is_err_and(|error| error.code() == Code::PermissionDenied) {
            self.with(db, |tracked| tracked.denied_until = db.deadline(DENIAL_DELAY));
        }
        result.ok()
    }

    fn with<T>(self, db: &Database, update: impl FnOnce(&mut Tracked) -> T) -> T {
        update(lock(&db.0.requests.0).entry(self).or_default())
    }
}

impl Tracked {
    /// `latest` is the cluster's version at the time `now`.
    fn apply(
        &mut self,
        version: Version,
        requests: impl Iterator<Item = Request>,
        latest: Version,
        now: Duration,
    ) {
        // Several transactions may read at once.
        if version <= self.through {
            return;
        }
        self.through = version;
        for request in requests {
            match request.pause.saturating_sub(elapsed(version, latest)) {
                Duration::ZERO => self.in_force.remove(&request.age),
                left => self.in_force.insert(request.age, (request, now + left)),
            };
            if self.in_force.len() > TRACKED_MAX {
                self.in_force.pop_last();
            }
        }
    }
}

/// Versions advance by about one each microsecond.
const fn elapsed(from: Version, to: Version) -> Duration {
    Duration::from_micros(to.0.saturating_sub(from.0))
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
        let inverted = Record { headers: vec![("c".into(), "a".into())], ..Record::append(value) };
        assert!(Request::decode(inverted).unwrap().ranges.is_empty());
    }
}

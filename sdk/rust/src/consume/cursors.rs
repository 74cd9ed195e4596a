//! A consumer's cursors on several streams, created and advanced in one transaction.
//!
//! Separate commits could leave them apart after a crash, and the consumer would then replay parts of
//! transactions. The ledger is read after the read version, and the proxy makes the commit conflict with any
//! later change of these cursors or floors (I13).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use client::{Error, Transaction};
use common::catalog::check_name;
use common::retention::{CURSORS_OF_STREAM_MAX, Change, Cursor, Expiry, Retention};

use super::cursor_writes::CursorWrites;
use super::follower::Starts;
use crate::{Code, Database, Result, StreamId, Version, WallTime};

pub(super) type Ledger = BTreeMap<StreamId, Retention>;

#[derive(Clone, Debug)]
pub(super) struct Cursors {
    pub(super) db: Database,
    name: String,
    streams: Vec<StreamId>,
    /// Of a subscription or a feed: [`Cursors::advance`] then fails if another consumer has advanced them.
    writes: Option<Arc<CursorWrites>>,
}

impl Cursors {
    pub(super) fn new(
        db: &Database,
        name: &str,
        streams: impl Iterator<Item = StreamId>,
    ) -> Result<Self> {
        check_name(name).map_err(Error::from)?;
        Ok(Self { db: db.clone(), name: name.to_owned(), streams: streams.collect(), writes: None })
    }

    /// Creates or moves each cursor to where `start` says, given the stream, its floor and the cursor's
    /// position. Returns all positions.
    pub(super) async fn open(
        &self,
        start: impl Fn(StreamId, Version, Option<Version>) -> Version,
    ) -> Result<Starts> {
        self.change(|stream, retention| {
            let (floor, old) = (retention.floor, retention.cursors.get(&self.name).copied());
            let through = start(stream, floor, old.map(|old| old.through));
            if let Some(old) = old.filter(|old| old.through == through) {
                // Conflicts with a predecessor's delayed checkpoint, which would look like a rival's.
                let same =
                    Change::cursor(stream, &self.name, Cursor { renewed: WallTime(0), ..old });
                return Ok((through, self.writes.is_some().then_some(same)));
            }
            if through < floor {
                let detail =
                    format!("cannot start after {through}: {stream} is trimmed through {floor}");
                return Err(Error::new(Code::Trimmed, detail));
            }
            if old.is_none() && retention.cursors.len() >= CURSORS_OF_STREAM_MAX {
                let detail =
                    format!("{stream} has reached its limit of {CURSORS_OF_STREAM_MAX} cursors");
                return Err(Error::new(Code::LimitExceeded, detail));
            }
            let (lease_ms, expiry) =
                old.map_or((0, Expiry::Hold), |old| (old.lease_ms, old.expiry));
            let cursor = Cursor { through, lease_ms, expiry, renewed: WallTime(0) };
            Ok((through, Some(Change::begin_cursor(stream, &self.name, cursor))))
        })
        .await
    }

    /// For a consumer that must be the only one of its name. Call it before [`Cursors::open`].
    pub(super) fn exclusive(self) -> Self {
        Self { writes: Some(self.db.0.subscriptions.add(&self.name, &self.streams)), ..self }
    }

    /// Refuses to resume after `version` in a recreated stream that this consumer has never read.
    pub(super) async fn check_not_replaced(&self, version: Version) -> Result<()> {
        let ledger = ledger(&self.db).await?;
        let unread =
            self.streams.iter().copied().filter(|id| self.find(*id, ledger.get(id)).is_err());
        let (unread, session) = (Vec::from_iter(unread), &self.db.0.session);
        self.db.retrying(|| session.check_not_replaced(unread.clone(), version)).await
    }

    /// Says that the subscription reads no more.
    pub(super) fn release(&self) {
        self.writes.iter().for_each(|own| own.is_dropped.store(true, Ordering::Relaxed));
    }

    /// Never moves a cursor back. Renews its lease, if it has one.
    pub(super) async fn advance(&self, through: Version) -> Result<()> {
        let advanced = self.change(|stream, retention| {
            let old = self.find(stream, Some(retention))?;
            if self.own_writes().is_some_and(|own| own.is_foreign(stream, old.through)) {
                let detail = format!(
                    "another consumer named {:?} has moved the cursor to {} in {stream}",
                    self.name, old.through
                );
                return Err(Error::new(Code::CursorMoved, detail));
            }
            let new = Cursor { through: through.max(old.through), renewed: WallTime(0), ..old };
            let is_needed = through > old.through || old.lease_ms > 0;
            Ok((new.through, is_needed.then(|| Change::cursor(stream, &self.name, new))))
        });
        advanced.await.map(drop)
    }

    pub(super) async fn remove(&self) -> Result<()> {
        let removed = self.change(|stream, retention| {
            let exists = retention.cursors.contains_key(&self.name);
            Ok((Version::ZERO, exists.then(|| Change::drop_cursor(stream, &self.name))))
        });
        removed.await.map(drop)
    }

    pub(super) async fn positions(&self) -> Result<Starts> {
        let ledger = ledger(&self.db).await?;
        self.streams.iter().map(|id| Ok((*id, self.find(*id, ledger.get(id))?.through))).collect()
    }

    /// `None` also for a dropped subscription that shares a cursor with another on this connection.
    fn own_writes(&self) -> Option<&Arc<CursorWrites>> {
        let own = self.writes.as_ref()?;
        let shares = |other: &Arc<CursorWrites>| {
            !Arc::ptr_eq(own, other) && self.streams.iter().any(|stream| other.has(*stream))
        };
        let is_replaced = own.is_dropped.load(Ordering::Relaxed)
            && self.db.0.subscriptions.named(&self.name).iter().any(shares);
        (!is_replaced).then_some(own)
    }

    async fn change(
        &self,
        decide: impl Fn(StreamId, &Retention) -> Result<(Version, Option<Change>), Error>,
    ) -> Result<Starts> {
        let session = &self.db.0.session;
        let attempt = || async {
            let latest = session.read_version().await?;
            let mut ledger = Ledger::from_iter(session.list_retention().await?);
            let (mut transaction, mut positions) = (Transaction::new(), Starts::new());
            transaction.read_version(latest);
            for stream in &self.streams {
                let (position, change) = decide(*stream, ledger.entry(*stream).or_default())?;
                positions.insert(*stream, position);
                if let Some(change) = change {
                    transaction.record(StreamId::RETENTION, &change.to_record());
                }
            }
            if !transaction.is_empty() {
                let writes = match self.own_writes() {
                    Some(own) => vec![Arc::clone(own)],
                    None => self.db.0.subscriptions.named(&self.name),
                };
                writes.iter().for_each(|own| own.begin(&positions));
                let outcome = session.commit(transaction).await;
                if !matches!(outcome, Err(Error::Unknown(_))) {
                    writes.iter().for_each(|own| own.end(&positions, outcome.is_ok()));
                }
                outcome?;
            }
            Ok(positions)
        };
        self.db.retrying(attempt).await
    }

    fn find(&self, stream: StreamId, retention: Option<&Retention>) -> Result<Cursor, Error> {
        let cursor = retention.and_then(|retention| retention.cursors.get(&self.name)).copied();
        cursor.ok_or_else(|| {
            Error::new(
                Code::UnknownCursor,
                format!("{stream} has no consumer named {:?}", self.name),
            )
        })
    }
}

pub(super) async fn ledger(db: &Database) -> Result<Ledger> {
    Ok(Ledger::from_iter(db.retrying(|| db.0.session.list_retention()).await?))
}

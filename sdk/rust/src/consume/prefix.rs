//! The cursor that is the position of a subscription by prefix.
//!
//! It is on an empty internal stream that stands for the prefix, so it outlasts the deletion of every stream
//! under it. A consumer of an earlier release has none; its position is then derived from its other cursors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::PullFrom;
use client::internal::last_cursors_catalog;
use common::catalog::{Entry, Kind, LastCursor, PREFIX_STREAMS, is_under_prefix};
use common::internal::{Feature, LedgerReplica, LedgerScope, Selector, SubscriptionId};

use super::cursors::{Cursors, Stored};
use super::follower::Starts;
use super::reset::OnReset;
use crate::{Code, Database, Error, Result, Stream, StreamId, Version};

/// With more cursors left, `unsubscribe` does not check whether all their streams are deleted.
const REMAINING_CHECKED_MAX: usize = 1024;

/// How far a consumer has come under a prefix.
#[derive(Default)]
pub(super) struct Progress {
    /// Deleted streams must have no later records. `None` if it has applied nothing.
    pub(super) applied: Option<Version>,
    /// From this version on, it has needed every stream that was deleted.
    pub(super) began: Option<Version>,
    /// See [`CursorTags::accepted_through`](common::internal::CursorTags::accepted_through).
    pub(super) accepted: Version,
    /// Its cursors on deleted streams. Each counts until it has advanced after the purge, which needed a
    /// skip.
    pub(super) last_cursors: Vec<LastCursor>,
    pub(super) separate: Separate,
    /// Its lowest cursor. A stream without one must have lost nothing since.
    pub(super) lowest: Option<Version>,
    /// Where its main cursor belongs, if that is missing.
    pub(super) main: Option<Version>,
    /// See [`covering_positions`].
    pub(super) covered: Starts,
    pub(super) on_reset: OnReset,
}

/// The streams, live or deleted, on which a consumer's cursors do not inherit the main one's position.
#[derive(Default)]
pub(super) struct Separate {
    /// Such a cursor is behind the main one, in a snapshot, or leased.
    pub(super) own: BTreeSet<StreamId>,
    /// Of a subscription that has listed the stream. One by prefix takes over those that it reads.
    pub(super) listed: BTreeSet<StreamId>,
}

impl Separate {
    pub(super) fn contains(&self, stream: &StreamId) -> bool {
        self.own.contains(stream) || self.listed.contains(stream)
    }
}

/// The stream that stands for `prefix`, or the warning for a subscription that cannot have it. That one goes
/// on with the limits of 0.3.0, because programs of that release may lack the grant.
pub(super) async fn stream_of(db: &Database, prefix: &str) -> Result<Result<StreamId, String>> {
    let (session, name) = (&db.0.session, format!("{PREFIX_STREAMS}{prefix}"));
    let ensure = || async {
        let found = session.find_of_kind(name.clone(), Kind::Internal).await?;
        let Some(id) = found else {
            session.require(Feature::PrefixSubscriptions).await?;
            return session.ensure_internal(name.clone()).await;
        };
        // A cursor on it needs the permission to read it.
        let mut reader =
            session.reader(PullFrom::after(vec![id], Version::ZERO).bytes_max(1)).await?;
        reader.next(Version(1)).await.map(|_| id)
    };
    let impossible =
        [Code::BadName, Code::WrongKind, Code::PermissionDenied, Code::DiskFull, Code::Unsupported];
    db.retrying(|| async {
        match ensure().await {
            Err(error) if impossible.contains(&error.code()) => Ok(Err(format!(
                "the subscription to the prefix {prefix:?} retains no dropped table, and no stream that is \
                 created while it is stopped, because it cannot use {name}: {error}"
            ))),
            found => found.map(Ok),
        }
    })
    .await
}

pub(super) async fn progress(cursors: &Cursors, prefix: &str) -> Result<Progress> {
    let mut stored = cursors.stored().await?;
    let main = cursors.prefix_stream().and_then(|id| stored.remove(&id)).unwrap_or_default();
    let is_own = |of: &Stored| {
        of.tags.subscription.is_some_and(|id| Some(id.main) == cursors.prefix_stream())
    };
    let (mut last_cursors, mut separate) = last_cursors(cursors).await?;
    separate
        .own
        .extend(stored.iter().filter(|(_, of)| is_own(of) && !of.tags.inherits).map(|(id, _)| *id));
    // Without the main cursor, its own are those of a first start that was interrupted.
    let live = stored.into_values().filter(|of| main.position.is_some() || !is_own(of));
    let live = Vec::from_iter(live.filter(|of| of.position.is_some()));
    let lowest = live.iter().filter_map(|of| of.position).min();
    if let (Some(position), Some(SubscriptionId { began, .. })) =
        (main.position, main.tags.subscription)
    {
        let (applied, lowest) = (lowest_applied([position]), lowest.or(Some(position)));
        last_cursors.retain(|cursor| applied <= Some(cursor.highest));
        return Ok(Progress {
            applied,
            began: Some(began),
            accepted: main.tags.accepted_through,
            last_cursors,
            separate,
            lowest,
            on_reset: cursors.on_reset,
            ..Progress::default()
        });
    }
    let checkpoints = live.iter().filter_map(|of| of.checkpoint());
    let mut deleted = BTreeSet::new();
    if !last_cursors.is_empty() {
        deleted.extend(
            cursors.db.deleted_after(prefix, Version::ZERO).await?.into_iter().map(|(_, id)| id),
        );
    }
    let matching = last_cursors.iter().filter(|cursor| deleted.contains(&cursor.stream));
    // The name may have other subscriptions, so cursors outside the prefix count last. They do count, because
    // a purge records only one of the equal cursors that have read everything.
    let applied = lowest_applied(checkpoints.clone())
        .or_else(|| lowest_applied(main.position))
        .or_else(|| lowest_applied(matching.map(|cursor| cursor.checkpoint).max()))
        .or_else(|| lowest_applied(last_cursors.iter().map(|cursor| cursor.checkpoint)));
    let main = checkpoints.min().or(applied);
    last_cursors.retain(|cursor| applied <= Some(cursor.highest));
    let (lowest, on_reset) = (lowest.or(applied), cursors.on_reset);
    Ok(Progress { applied, last_cursors, lowest, main, separate, on_reset, ..Progress::default() })
}

/// Drops the main cursor of each prefix of `streams` under which the consumer has no cursor left.
pub(super) async fn forget(db: &Database, consumer: &str, streams: &[&Stream]) -> Result<()> {
    let name = consumer.to_owned();
    let find = move |ledger: &LedgerReplica| {
        let mut by_main = BTreeMap::<StreamId, Vec<StreamId>>::new();
        for (stream, tags) in ledger.streams_of(&name) {
            if let Some(id) = tags.subscription.filter(|id| id.has_prefix) {
                by_main.entry(id.main).or_default().extend((stream != id.main).then_some(stream));
            }
        }
        by_main.retain(|_, remaining| remaining.len() <= REMAINING_CHECKED_MAX);
        by_main
    };
    let read = || db.0.session.ledger_of(LedgerScope::consumer(consumer), find.clone());
    let (_, by_main) = db.retrying(read).await?;
    for (main, remaining) in by_main {
        let selectors =
            remaining.iter().copied().map(Selector::Deleted).chain([Selector::Id(main)]);
        let catalog = db.look_up(selectors.collect()).await?;
        let prefix = catalog.name(main).and_then(|name| name.strip_prefix(PREFIX_STREAMS));
        if prefix.is_some_and(|prefix| streams.iter().any(|of| of.name().starts_with(prefix)))
            && remaining.iter().all(|stream| catalog.is_deleted(*stream))
        {
            Cursors::new(db, consumer, [main].into_iter())?.remove().await?;
        }
    }
    Ok(())
}

/// For each of the streams that has one, the consumer's lowest position under another prefix of its name.
/// That stands for its cursor until the subscription has seen the stream.
pub(super) async fn covering_positions(cursors: &Cursors, streams: &[&Stream]) -> Result<Starts> {
    if streams.is_empty() {
        return Ok(Starts::new());
    }
    let catalog = cursors.db.look_up(vec![Selector::Prefix(PREFIX_STREAMS.to_owned())]).await?;
    let mains = catalog.with_prefix(PREFIX_STREAMS).filter_map(|(name, id)| {
        (Some(id) != cursors.prefix_stream()).then_some((id, name.strip_prefix(PREFIX_STREAMS)?))
    });
    let mains = BTreeMap::from_iter(mains);
    let mut covered = Starts::new();
    if mains.is_empty() {
        return Ok(covered);
    }
    for (main, stored) in cursors.stored_of(&Vec::from_iter(mains.keys().copied())).await? {
        let Some((prefix, position)) = mains.get(&main).zip(stored.position) else { continue };
        for stream in streams.iter().filter(|of| is_under_prefix(of.name(), of.kind, prefix)) {
            let lowest = covered.entry(stream.id).or_insert(position);
            *lowest = position.min(*lowest);
        }
    }
    Ok(covered)
}

/// The prefix for which a main cursor's stream stands.
pub(super) async fn prefix_of(db: &Database, main: StreamId) -> Result<String> {
    let catalog = db.look_up(vec![Selector::Id(main)]).await?;
    let prefix = catalog.name(main).and_then(|name| name.strip_prefix(PREFIX_STREAMS));
    let unknown = || Error::new(Code::UnknownStream, format!("{main} stands for no prefix"));
    prefix.map(str::to_owned).ok_or_else(unknown)
}

/// The name of the stream that `entry` adds to a subscription by `prefix`, if any.
pub(super) fn created_under<'a>(entry: &'a Entry, prefix: &str) -> Option<&'a str> {
    let name = entry.name.as_deref().filter(|_| entry.is_creation());
    name.filter(|name| is_under_prefix(name, entry.kind, prefix))
}

/// Zero is no position: the cursor of a stream that was created since the last checkpoint may be there.
pub(super) fn lowest_applied(positions: impl IntoIterator<Item = Version>) -> Option<Version> {
    positions.into_iter().filter(|position| *position > Version::ZERO).min()
}

/// The consumer's cursors on deleted streams, whether or not they are purged, and the
/// [`Separate`] ones among them.
pub(super) async fn last_cursors(cursors: &Cursors) -> Result<(Vec<LastCursor>, Separate)> {
    let (session, name) = (&cursors.db.0.session, cursors.name());
    let (main, live) = (cursors.prefix_stream(), Arc::new(BTreeSet::from_iter(cursors.all())));
    let find = || async {
        // The ledger comes first: the catalog records the last cursors before they are dropped.
        let (consumer, live) = (name.to_owned(), Arc::clone(&live));
        let read = move |ledger: &LedgerReplica| {
            // The main cursor does not stand for these if all live ones were moved without it.
            let own = ledger.streams_of(&consumer).filter(|(stream, tags)| {
                tags.subscription.map(|id| id.main) == main && !live.contains(stream)
            });
            let own = BTreeMap::from_iter(own);
            (ledger.positions([&*consumer], &own.keys().copied().collect()), own)
        };
        let (_, (ledger, own)) = session.ledger_of(LedgerScope::consumer(name), read).await?;
        let catalog = last_cursors_catalog(session, &ledger).await?;
        let remaining =
            Vec::from_iter(catalog.remaining_cursors(&ledger).into_iter().map(|of| of.1));
        let mut separate = Separate::default();
        for stream in remaining.iter().map(|of| of.stream).filter(|_| main.is_some()) {
            match own.get(&stream) {
                Some(tags) => separate.own.extend((!tags.inherits).then_some(stream)),
                None => separate.listed.extend([stream]),
            }
        }
        Ok((remaining.into_iter().chain(catalog.recorded_cursors(name)).collect(), separate))
    };
    cursors.db.retrying(find).await
}

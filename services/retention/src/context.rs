//! The enforcer's interface to its node, and its cluster calls.

use core::pin::pin;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use client::handle::SessionHandle;
use client::internal::Response;
use client::session::Session;
use client::{Enforced, Error};
use common::ages::VersionAges;
use common::message::{ClusterView, StreamState};
use common::retention::Policy;
use common::{Knobs, LogBug, Offset, StreamId, Time, Version, WallTime};
use futures_util::future::{Either, LocalBoxFuture, select};

/// Streams that are trimmed at once. Their floors share versions, and their trims share meta writes.
pub(crate) const IN_FLIGHT: usize = 256;
const DESCRIBED_MAX: u64 = 1024;
const WATCHED_MIN: usize = 256;

/// A real or simulated node.
pub trait Host {
    /// The monotonic clock.
    fn now(&self) -> Time;
    /// The wall clock.
    fn wall(&self) -> WallTime;
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'static, ()>;
    /// Adds a read version that has just arrived to the ages, and stores them.
    fn observe(&self, committed: Version);
    /// The measured ages of versions.
    fn ages(&self) -> Arc<VersionAges>;
    /// The cluster's age limit for audit records.
    fn audit_age_ms(&self) -> Option<u64>;
    /// For each stream, the lowest offset that a Kafka group has committed.
    fn group_offsets(&self) -> LocalBoxFuture<'_, Result<BTreeMap<StreamId, Offset>>>;
    /// Takes the number of cursors of each name. It is empty unless an owner may exceed its share.
    fn count_cursors(&self, counts: Vec<(String, usize)>);
    /// Takes the status, several times in each pass.
    fn publish(&self, report: &status::Retention);
}

/// The enforcer's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The pause between two passes.
    pub interval: Duration,
    /// The limit of streams in one `Describe` request.
    pub described_max: usize,
    /// Below so many streams that wait for records, each pass describes them all.
    pub watched_min: usize,
    /// The node's knobs.
    pub knobs: Knobs,
}

#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) session: &'a SessionHandle,
    pub(crate) host: &'a dyn Host,
    pub(crate) settings: &'a Settings,
}

impl Settings {
    /// The settings of a real node.
    #[must_use]
    pub fn new(interval: Duration, knobs: Knobs) -> Self {
        let described_max = knobs.pull_streams_max.clamp(1, DESCRIBED_MAX) as usize;
        Self { interval, described_max, watched_min: WATCHED_MIN, knobs }
    }
}

impl Context<'_> {
    pub(crate) async fn timeout<T>(
        self,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T> {
        match select(pin!(future), self.host.sleep(limit)).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right(_) => bail!("no response within {limit:?}"),
        }
    }

    pub(crate) const fn has_bug(self, bug: LogBug) -> bool {
        self.settings.knobs.plants.is_active_in_log(bug)
    }

    pub(crate) async fn cluster(self) -> Result<ClusterView> {
        match self.session.request(Session::find_cluster).await? {
            Response::Cluster(view) => Ok(view),
            other => unreachable!("{other:?} is no view"),
        }
    }

    pub(crate) async fn describe_streams(
        self,
        streams: Vec<StreamId>,
    ) -> Result<Vec<StreamState>, Error> {
        self.session.describe_at(streams, Version::ZERO).await
    }

    /// See [`Session::enforce_retention_within`].
    pub(crate) async fn enforce(
        self,
        stream: StreamId,
        served_for: Duration,
        read_through: Version,
    ) -> Result<Enforced, Error> {
        let clock = (self.host.ages(), served_for);
        let response = self.session.request(move |session, cx, call| {
            session.enforce_retention_within(cx, call, stream, clock, read_through);
        });
        match response.await? {
            Response::Enforced(enforced) => Ok(enforced),
            other => unreachable!("{other:?} is no floor"),
        }
    }

    pub(crate) async fn trim(self, stream: StreamId, through: Version) -> Result<(), Error> {
        let response =
            self.session.request(move |session, cx, call| session.trim(cx, call, stream, through));
        response.await.map(drop)
    }

    /// Unlike [`SessionHandle::set_policy`], it does not mark the change as managed.
    pub(crate) async fn remove_policy(self, stream: StreamId) -> Result<(), Error> {
        let response = self.session.request(move |session, cx, call| {
            session.set_policy(cx, call, stream, Policy::default())
        });
        response.await.map(drop)
    }

    pub(crate) async fn delete_streams(self, streams: Vec<StreamId>) -> Result<(), Error> {
        let response =
            self.session.request(|session, cx, call| session.delete_streams(cx, call, streams));
        response.await.map(drop)
    }
}

//! The puller that fetches no records, but the ids of the streams under a prefix that have some.
//!
//! Its groups have no streams of their own: each is a log server, and together they hold every stream. A
//! response with ids counts as an empty batch at its watermark, so that it is merged like any other.

use common::internal::FeatureLevel;
use common::message::{Changes, FindChanges};
use common::{Code, Cx, Endpoint, Epoch, RequestId, StreamId, Version, WallTime};

use super::state::{Group, Puller, Watch};
use crate::session::ids::PullerId;
use crate::session::request::state::Ask;
use crate::session::state::Session;
use crate::{Batch, Error};

impl Session {
    /// See [`Reader::changes`](crate::handle::Reader::changes).
    pub(crate) fn changes(&mut self, puller: PullerId, after: Version) -> Option<Vec<StreamId>> {
        let watch = self.pullers.get_mut(&puller)?.watch.as_mut()?;
        watch.changed.retain(|_, through| *through > after);
        (watch.unknown_through <= after).then(|| watch.changed.keys().copied().collect())
    }

    pub(crate) fn feature_level(&self) -> FeatureLevel {
        self.cluster.feature_level()
    }

    /// Returns `false` if no log server is connected.
    pub(super) fn gather_watch_groups(&mut self, puller: PullerId) -> bool {
        let found = self.pullers.get_mut(&puller).expect("the caller has looked it up");
        let servers = self.cluster.log_servers().filter(|(all, _)| !all.is_empty());
        let (Some((mut servers, needed)), Some(watch)) = (servers, &mut found.watch) else {
            return false;
        };
        // With too few, it asks for no epoch, and so learns only that any stream may have changed.
        watch.epoch = if servers.len() < needed { Epoch::ZERO } else { self.cluster.epoch() };
        let first = found.rotation as usize % servers.len();
        servers.rotate_left(first);
        servers.sort_by_key(|server| found.busy.contains(server));
        let group = |source| Group::new(source, Vec::new(), found.position);
        found.groups = servers.into_iter().take(needed).map(group).collect();
        true
    }
}

impl Watch {
    pub(super) fn new(prefix: String) -> Self {
        Self { prefix, ..Self::default() }
    }

    pub(super) fn ask(
        &self,
        cx: &Cx<'_>,
        at: Endpoint,
        streams: &[StreamId],
        (after, want): (Version, Version),
    ) -> Ask {
        let find = FindChanges {
            request: RequestId::ZERO,
            epoch: self.epoch,
            prefix: self.prefix.clone(),
            streams: streams.to_vec(),
            after,
            wait_ms: u32::try_from(cx.knobs.pull_wait_ms_max).unwrap_or(u32::MAX),
            want,
        };
        Ask::Changes { at, find: Box::new(find) }
    }
}

impl Puller {
    /// Validates and notes a response. Returns whether the group's watermark advanced.
    pub(super) fn take_changes(&mut self, group: usize, changes: Changes) -> Result<bool, Error> {
        let (Changes { after, through, streams, .. }, group) = (changes, &mut self.groups[group]);
        let is_expected = after == group.through && through >= after;
        let Some(watch) = self.watch.as_mut().filter(|_| is_expected) else {
            let detail =
                format!("{:?} after {}: changes {after}..={through}", group.source, group.through);
            return Err(Error::new(Code::Corrupt, detail));
        };
        if through > after && streams.as_ref().is_none_or(|streams| !streams.is_empty()) {
            let empty = Batch { version: through, commit_time: WallTime(0), blocks: Vec::new() };
            group.fetched.push_back(empty);
        }
        if streams.is_none() {
            watch.unknown_through = through.max(watch.unknown_through);
        }
        for stream in streams.unwrap_or_default() {
            let known = watch.changed.entry(stream).or_default();
            *known = through.max(*known);
        }
        group.through = through;
        Ok(through > after)
    }
}

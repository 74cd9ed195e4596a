//! What the node and its two archive threads share, and the status that is made of it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use archive::internal::{Home, Location};
use archive::{Error, ErrorKind, Status};
use common::Version;
use common::archive::ArchiveId;

use super::ArchiveOptions;
use super::nodes::Nodes;
use crate::clock::wall;

/// A node whose requests have failed for this long leaves the archiving to another.
pub(super) const FAILURE_PATIENCE: Duration = Duration::from_secs(5);
/// An error is a problem of the node for this long, and is logged once in that time.
const ERROR_LIFE: Duration = Duration::from_secs(30);
/// The archive lags once it is this much more than two intervals behind.
const LAG_MARGIN: Duration = Duration::from_mins(1);

#[derive(Clone, Default)]
pub(super) struct SharedState(Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    pub(super) nodes: Nodes,
    /// Whether the location has passed the check at the start.
    pub(super) is_checked: bool,
    /// An archive of format 1 has no owner.
    pub(super) is_owned: bool,
    pub(super) is_moved: bool,
    pub(super) id: Option<ArchiveId>,
    pub(super) status: Status,
    pub(super) sources: Vec<String>,
    pub(super) is_archiver: bool,
    pub(super) holds: Vec<String>,
    pub(super) awaited: Version,
    pub(super) read_damage: Damage,
    pub(super) archiver_damage: Damage,
    /// Damage from an error, or from before a restart or the end of a term, until it is read again.
    pub(super) suspects: BTreeSet<Version>,
    pub(super) write_failed_at: Option<Instant>,
    pub(super) reads: u64,
    refresh_failing_since: Option<Instant>,
    failures: u64,
    last_error: Option<(Instant, String)>,
    logged_at: Option<Instant>,
}

/// What one thread has found missing or damaged.
#[derive(Default)]
pub(super) struct Damage {
    versions: Vec<Version>,
    first: Option<Error>,
}

impl SharedState {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a reader the latest reports of the nodes.
    pub(super) fn tell(&self, location: Location<'_>) {
        let state = self.lock();
        let mut members =
            if state.is_checked { state.nodes.members.clone() } else { Nodes::default().members };
        members[0].awaited = state.awaited;
        location.set_members(members);
    }

    pub(super) fn note_refresh(&self, began: Instant, result: &archive::Result<()>) {
        let has_failed = result.as_ref().inspect_err(|error| self.note(error)).is_err();
        let since = &mut self.lock().refresh_failing_since;
        *since = has_failed.then(|| since.unwrap_or(began));
    }

    pub(super) fn note(&self, error: &Error) {
        // Every failover causes these.
        if matches!(error.kind, ErrorKind::Cluster | ErrorKind::Fenced) {
            return tracing::info!("the archiver starts over: {error}");
        }
        self.report(error);
    }

    pub(super) fn report(&self, error: &Error) {
        let mut state = self.lock();
        if state.logged_at.is_none_or(|at| at.elapsed() >= ERROR_LIFE) {
            tracing::warn!(code = error.kind.name(), "{}", error.detail);
            state.logged_at = Some(Instant::now());
        }
        // Each thread publishes its findings only later, and a stop may come first.
        let found = Location::damaged_version(error);
        let new = found.filter(|version| !state.damaged_versions().contains(version));
        state.suspects.extend(new);
        state.failures += 1;
        state.last_error = Some((Instant::now(), error.to_string()));
    }
}

impl State {
    /// `log` has the figures of the local log.
    pub(super) fn status(
        &self,
        options: &ArchiveOptions,
        home: Home,
        log: &status::Archive,
    ) -> status::Archive {
        let status = &self.status;
        let lag = Duration::from_micros(wall().0.saturating_sub(status.time.0));
        let damage = [&self.read_damage, &self.archiver_damage];
        let first = damage.iter().find_map(|found| found.first.as_ref()).map(Error::to_string);
        let earlier =
            |version| format!("an object that ends at {version} was found missing or damaged");
        // An operator deletes the source at 0, so an unknown number must not look like it.
        let is_known = status.version.0 > 0
            && !self.is_moved
            && (status.bytes_to_copy > 0 || self.sources.is_empty());
        let error = self.last_error.as_ref().filter(|(at, _)| at.elapsed() < ERROR_LIFE);
        status::Archive {
            enabled: true,
            id: self.id.map(|id| format!("{:016x}", id.0)),
            directory_id: Some(format!("{:016x}", home.directory)),
            address_hash: home.address.into(),
            can_archive: self.can_archive(),
            is_archiver: self.is_archiver,
            version: status.version.0,
            awaited_version: self.awaited.0,
            lag_ms: lag.as_millis() as u64,
            is_lagging: lag > 2 * options.interval + LAG_MARGIN,
            manifest: status.manifest,
            objects: status.objects,
            bytes: status.bytes,
            bytes_to_copy: is_known.then_some(status.bytes_to_copy),
            sources: self.sources.clone(),
            holds: self.holds.clone(),
            disk_budget_bytes: options.budget_bytes,
            local_bytes: log.local_bytes,
            evicted_bytes: log.evicted_bytes,
            evicted_version: log.evicted_version,
            damaged_versions: self.damaged_versions().iter().map(|version| version.0).collect(),
            damage: first.or_else(|| self.suspects.first().map(earlier)),
            reads: self.reads,
            failures: self.failures,
            error: error.map(|(_, text)| text.clone()),
        }
    }

    pub(super) fn damaged_versions(&self) -> BTreeSet<Version> {
        let found = self.read_damage.versions.iter().chain(&self.archiver_damage.versions);
        found.chain(&self.suspects).copied().collect()
    }

    /// Passes the findings of an archiver that has resigned to the other thread, which goes on checking.
    pub(super) fn keep_archiver_damage(&mut self) {
        self.suspects.extend(std::mem::take(&mut self.archiver_damage).versions);
    }

    pub(super) fn can_archive(&self) -> bool {
        self.write_failed_at.is_none()
            && self.refresh_failing_since.is_none_or(|since| since.elapsed() < FAILURE_PATIENCE)
    }
}

impl From<Location<'_>> for Damage {
    fn from(location: Location<'_>) -> Self {
        Self { versions: location.member().damaged, first: location.damage() }
    }
}

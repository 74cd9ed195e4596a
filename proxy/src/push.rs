//! Pushing: sends each of this proxy's versions to every log server, in chain order, with the blocks of the
//! streams assigned to that server.
//!
//! ```text
//!  blocks        IDS  s16  s17                        placement::holders names a stream's replicas
//!  server 0      IDS       s17    durable 20  ack     KCV = 18, the minimum:
//!  server 1      IDS  s16         durable 18  ack     versions through it are committed (I3)
//!  server 2           s16  s17    durable 25  ack     a block's first offset is the same on both (I12)
//! ```
//!
//! A batch is pushed after this proxy's earlier batches. It also waits while its version is more than one
//! conflict window (LIFE) ahead of the known committed version (KCV). That bounds how far a log can extend
//! above a recovery version. The version directly after the KCV never waits, because the KCV cannot advance
//! without it. A push is resent to the log servers that have not responded.

use bytes::Bytes;
use common::message::{CommitOutcome, Durable, EpochPlan, LogState, Push, PushAck, PushBlock};
use common::{Cx, Endpoint, InjectedBug, Offset, Payload, StreamId, Time, Version, placement};

use crate::Proxy;
use crate::batch::{Pair, Phase};
use crate::blocks::Built;

/// The proxy's view of a log server.
#[derive(Clone, Debug)]
pub(crate) struct LogServer {
    pub(crate) endpoint: Endpoint,
    /// Inclusive.
    pub(crate) durable: Version,
    pub(crate) state: LogState,
    /// When its last response arrived.
    pub(crate) heard_at: Time,
    /// When `durable` last rose.
    pub(crate) risen_at: Time,
    /// The last known committed version that it was sent.
    pub(crate) announced: Version,
    /// Whether the next `Announce` must not be deferred.
    pub(crate) wants_announce: bool,
}

impl LogServer {
    pub(crate) const fn new(endpoint: Endpoint, recovery_version: Version) -> Self {
        Self {
            endpoint,
            durable: recovery_version,
            state: LogState::Open,
            heard_at: Time::ZERO,
            risen_at: Time::ZERO,
            announced: Version::ZERO,
            wants_announce: true,
        }
    }
}

/// The state of a batch's push.
#[derive(Clone, Debug)]
pub(crate) struct Pushed {
    blocks: Vec<PushBlock>,
    bodies: Vec<Bytes>,
    /// Each block's first offset, once a replica has acknowledged it.
    base_offsets: Vec<Option<Offset>>,
    servers: Vec<ServerShare>,
    /// When the latest log server acknowledged.
    acknowledged_at: Option<Time>,
}

/// One log server's part of a push.
#[derive(Clone, Debug)]
struct ServerShare {
    /// The indexes of the blocks that this log server stores.
    blocks: Vec<usize>,
    is_acknowledged: bool,
}

impl Pushed {
    /// Whether the log server at index `place` has made `version` durable and reported its blocks' offsets. A
    /// push without blocks has no offsets to report.
    pub(crate) fn has(&self, place: usize, durable: Version, version: Version) -> bool {
        let share = &self.servers[place];
        durable >= version && (share.is_acknowledged || share.blocks.is_empty())
    }

    /// The offset of the record at index `ordinal` in this batch's block of `stream`.
    pub(crate) fn offset(&self, stream: StreamId, ordinal: u32) -> Offset {
        let block = self.blocks.binary_search_by_key(&stream, |block| block.stream);
        let block = block.expect("each section of a committed transaction has its block");
        let base = self.base_offsets[block].expect("every holder has acknowledged");
        base.plus(u64::from(ordinal))
    }
}

impl Proxy {
    /// Pushes the decided batches, strictly in the order of their numbers.
    pub(crate) fn push_ready(&mut self, cx: &mut Cx<'_>) {
        for place in 0..self.batches.len() {
            let batch = &self.batches[place];
            if batch.pushed.is_some() {
                continue;
            }
            let (Phase::Pushing, Some(pair)) = (batch.phase, batch.pair) else { return };
            let is_held = self.is_too_far_ahead(cx, pair);
            self.batches[place].is_held = is_held;
            if is_held {
                return;
            }
            let Some(built) = self.take_blocks(cx.knobs, place) else { return };
            self.push(cx, place, pair, built);
        }
    }

    /// Whether the version must wait for the known committed version to rise.
    fn is_too_far_ahead(&self, cx: &Cx<'_>, pair: Pair) -> bool {
        pair.previous > self.known_committed
            && pair.version > self.known_committed.plus(cx.knobs.life_versions)
    }

    fn push(&mut self, cx: &mut Cx<'_>, place: usize, pair: Pair, built: Built) {
        let Built { blocks: mut assembled, marks } = built;
        marks.into_iter().for_each(|mark| cx.mark(mark));
        if cx.knobs.audit != 0 {
            self.add_audit_block(cx, place, pair, &mut assembled);
        }
        let batch = &mut self.batches[place];
        let (blocks, bodies): (Vec<PushBlock>, Vec<Bytes>) = assembled.into_iter().unzip();
        let mut servers = vec![
            ServerShare { blocks: Vec::new(), is_acknowledged: false };
            self.log_servers.len()
        ];
        for (block, entry) in blocks.iter().enumerate() {
            for holder in holders(cx, &self.plan, entry.stream) {
                servers[holder].blocks.push(block);
            }
        }
        let base_offsets = vec![None; blocks.len()];
        batch.pushed =
            Some(Pushed { blocks, bodies, base_offsets, servers, acknowledged_at: None });
        batch.since = cx.now;
        batch.sent_at = cx.now;
        batch.arrived_at = None;
        assert!(pair.version > self.known_committed, "{} is pushed twice", pair.version);
        for server in 0..self.log_servers.len() {
            self.log_servers[server].announced = self.known_committed;
            self.push_to(cx, place, server);
        }
    }

    pub(crate) fn push_to(&self, cx: &mut Cx<'_>, place: usize, server: usize) {
        let answered = self.answered_by(server);
        let batch = &self.batches[place];
        let (Some(pair), Some(pushed)) = (batch.pair, &batch.pushed) else {
            unreachable!("batch {} has been assembled", batch.number)
        };
        assert!(answered < pair.version, "{answered} is behind {}", pair.version);
        let share = &pushed.servers[server];
        if cx.has_bug(InjectedBug::NoEmptyPush) && share.blocks.is_empty() {
            return;
        }
        let mut payload = Payload::new();
        share.blocks.iter().for_each(|block| payload.push(pushed.bodies[*block].clone()));
        let message = Push {
            previous_version: pair.previous,
            version: pair.version,
            commit_time: pair.commit_time,
            known_committed: self.known_committed,
            answered,
            blocks: share.blocks.iter().map(|block| pushed.blocks[*block]).collect(),
            payload,
        };
        cx.send(self.log_servers[server].endpoint, self.plan.epoch, message);
    }

    /// The servers that a pushed batch still waits for.
    pub(crate) fn silent_servers<'a>(
        &'a self,
        pushed: &'a Pushed,
        version: Version,
    ) -> impl Iterator<Item = usize> + 'a {
        let servers = self.log_servers.iter().enumerate();
        servers
            .filter(move |(server, state)| !pushed.has(*server, state.durable, version))
            .map(|(server, _)| server)
    }

    fn answered_by(&self, server: usize) -> Version {
        let durable = self.log_servers[server].durable;
        self.answered_through(|batch| {
            let (version, pushed) = (batch.version(), batch.pushed.as_ref());
            version
                .zip(pushed)
                .is_some_and(|(version, pushed)| pushed.has(server, durable, version))
        })
    }

    pub(crate) fn handle_durable(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        durable: Durable,
        has_readers: bool,
    ) {
        let Some(server) = self.log_server_place(from) else { return };
        self.log_servers[server].state = durable.state;
        self.log_servers[server].wants_announce = has_readers;
        self.raise_durable(cx, server, durable.durable);
        for ack in durable.acks {
            assert!(ack.version <= durable.durable, "I7: {ack:?} above {}", durable.durable);
            self.acknowledge(cx, server, ack);
        }
    }

    /// Raises a log server's durable version, and recomputes the known committed version.
    pub(crate) fn raise_durable(&mut self, cx: &Cx<'_>, server: usize, durable: Version) {
        let state = &mut self.log_servers[server];
        state.heard_at = cx.now;
        if durable > state.durable {
            (state.durable, state.risen_at) = (durable, cx.now);
        }
        let known = self.log_servers.iter().map(|server| server.durable).min();
        let known = known.expect("an epoch has log servers");
        assert!(known >= self.known_committed, "KCV {} -> {known}", self.known_committed);
        self.known_committed = known;
    }

    /// Records the offsets that a log server assigned to a push's blocks. Halts if replicas disagree (I12).
    fn acknowledge(&mut self, cx: &mut Cx<'_>, server: usize, ack: PushAck) {
        let Some(place) = self.batch_place(ack.version) else { return };
        self.pace.note_acknowledged(server, self.batches[place].since, cx.now);
        let Some(pushed) = &mut self.batches[place].pushed else {
            unreachable!("{} was acknowledged and never pushed", ack.version)
        };
        let share = &mut pushed.servers[server];
        assert_eq!(ack.base_offsets.len(), share.blocks.len(), "{ack:?} for {:?}", share.blocks);
        let is_first = !core::mem::replace(&mut share.is_acknowledged, true);
        for (block, offset) in share.blocks.iter().zip(ack.base_offsets) {
            let known = pushed.base_offsets[*block].replace(offset);
            if known.is_some_and(|known| known != offset) {
                let stream = pushed.blocks[*block].stream;
                let detail = format!(
                    "{stream} at {}: {known:?} and, on server {server}, {offset}",
                    ack.version
                );
                cx.halt("offset_divergence", detail);
            }
        }
        if is_first
            && let Some(before) = pushed.acknowledged_at.replace(cx.now)
            && pushed.servers.iter().all(|share| share.is_acknowledged)
        {
            self.degraded.note_last(cx, server, cx.now.since(before));
        }
    }

    /// For the injected bug `OneLogMissing`: whether the oldest batch lacks exactly one log server's
    /// response.
    pub(crate) fn is_oldest_almost_durable(&self) -> bool {
        let Some(oldest) = self.batches.front() else { return false };
        let (Some(version), Some(pushed)) = (oldest.version(), &oldest.pushed) else {
            return false;
        };
        let missing = self.silent_servers(pushed, version).count();
        missing < self.log_servers.len()
            && missing == 1
            && pushed.base_offsets.iter().all(Option::is_some)
    }

    /// Whether the oldest batch is durable on all log servers and all its blocks' offsets are known.
    pub(crate) fn is_oldest_durable(&self) -> bool {
        let Some(oldest) = self.batches.front() else { return false };
        let (Some(version), Some(pushed)) = (oldest.version(), &oldest.pushed) else {
            return false;
        };
        self.silent_servers(pushed, version).next().is_none()
    }
}

/// Whether an outcome is a commit.
pub(crate) const fn is_committed(outcome: &CommitOutcome) -> bool {
    matches!(outcome, CommitOutcome::Committed { .. })
}

/// The log servers that get a stream's blocks, as indexes into the plan's list.
fn holders(cx: &Cx<'_>, plan: &EpochPlan, stream: StreamId) -> Vec<usize> {
    if cx.has_bug(InjectedBug::SharesMove) {
        let all: Vec<_> = plan.log_servers.iter().map(|server| server.node).collect();
        return placement::holders(stream, &plan.seats, &all, &[], plan.replication);
    }
    if cx.has_bug(InjectedBug::PreparedNotPushed) {
        plan.holders(stream)
    } else {
        plan.receivers(stream)
    }
}

//! Keeps a replica of the catalog current, with one long poll at a log server.

use core::time::Duration;

use common::catalog::Fork;
use common::internal::{CatalogReplica, CatalogSnapshot, LastBlock};
use common::message::{EpochPlan, Pull, Pulled, PulledBlock};
use common::record::decode_block;
use common::{Cx, Endpoint, Epoch, Filter, Mark, RequestId, StreamId, Time, Version};

/// An epoch's pulls are numbered from its own range: room for 2^40 of them, and for 2^24 epochs.
const PULLS_OF_EPOCH_BITS: u32 = 40;

/// Each `want` is the lowest version for which the owner waits.
#[derive(Clone, Debug)]
pub(crate) struct CatalogFollower {
    pub(crate) replica: CatalogReplica,
    /// The last one that was applied.
    last: LastBlock,
    /// It becomes the replica if the log has its last block.
    unconfirmed: Option<CatalogSnapshot>,
    /// The replica began as a snapshot, so a salvage may have dropped some of its records since.
    is_from_snapshot: bool,
    epoch: Epoch,
    /// The log servers of the catalog stream, in order of preference.
    holders: Vec<Endpoint>,
    /// The index in `holders` of the one to pull from.
    holder: usize,
    /// The responses in a row that were damaged.
    damage_count: usize,
    /// The id of the latest pull. A response to an earlier pull is accepted too if it extends the replica,
    /// because a round trip may take longer than the retransmission timeout.
    request: RequestId,
    is_pulling: bool,
    asked_want: Option<Version>,
    sent_at: Time,
    wait: Duration,
}

impl CatalogFollower {
    pub(crate) fn new(plan: &EpochPlan) -> Self {
        let places = plan.holders(StreamId::CATALOG);
        Self {
            replica: CatalogReplica::default(),
            last: LastBlock::default(),
            unconfirmed: None,
            is_from_snapshot: false,
            epoch: plan.epoch,
            holders: places.into_iter().map(|place| plan.log_servers[place]).collect(),
            holder: 0,
            damage_count: 0,
            request: RequestId(plan.epoch.0 << PULLS_OF_EPOCH_BITS),
            is_pulling: false,
            asked_want: None,
            sent_at: Time::ZERO,
            wait: Duration::ZERO,
        }
    }

    /// Shares the replica of `other`, unless it lacks records. Pulls return only committed versions (I11), so
    /// a replica is valid in every later epoch.
    pub(crate) fn adopt(&mut self, other: &Self) {
        if other.last.end >= self.last.end {
            let through = self.replica.through.max(other.replica.through);
            self.replica = other.replica.clone();
            self.replica.through = through;
            self.last = other.last;
            self.is_from_snapshot = other.is_from_snapshot;
            self.unconfirmed.take_if(|_| through > Version::ZERO);
        }
    }

    /// Lets an empty replica begin with the snapshot of an earlier life.
    pub(crate) fn offer(&mut self, snapshot: Option<&CatalogSnapshot>, plan: &EpochPlan) {
        let is_useful = |of: &&CatalogSnapshot| {
            self.replica.through == Version::ZERO && of.last.version <= plan.recovery_version
        };
        self.unconfirmed = snapshot.filter(is_useful).cloned();
    }

    /// `None` while the replica is empty.
    pub(crate) fn snapshot(&self) -> Option<CatalogSnapshot> {
        let mut replica = self.replica.clone();
        replica.through = self.last.version;
        (self.last.version > Version::ZERO).then_some(CatalogSnapshot { replica, last: self.last })
    }

    /// Replaces the long poll if it would not end at `want`.
    pub(crate) fn hurry(&mut self, cx: &mut Cx<'_>, want: Option<Version>) {
        if want.is_some_and(|want| self.asked_want.is_none_or(|asked| want < asked)) {
            self.pull(cx, want);
        }
    }

    /// Starts a pull if none is outstanding, or retries an overdue one at the next log server.
    pub(crate) fn retry(&mut self, cx: &mut Cx<'_>, want: Option<Version>) {
        if !self.is_pulling {
            self.pull(cx, want);
        } else if cx.now >= self.retry_at(cx) {
            cx.mark(Mark::Retransmit);
            self.holder = (self.holder + 1) % self.holders.len();
            self.pull(cx, want);
        }
    }

    /// When [`CatalogFollower::retry`] is next needed.
    pub(crate) fn retry_at(&self, cx: &Cx<'_>) -> Time {
        let wait = if self.is_pulling { self.wait } else { Duration::ZERO };
        self.sent_at.plus(wait + Duration::from_millis(cx.knobs.retransmit_ms))
    }

    pub(crate) fn pull(&mut self, cx: &mut Cx<'_>, want: Option<Version>) {
        // A shorter poll shows a failed log server sooner.
        let wait_ms = want.map_or(u64::MAX, |_| cx.knobs.retransmit_ms / 4);
        let wait_ms = cx.knobs.catalog_wait_ms.min(wait_ms).max(1);
        // A pull with the same id replaces the one that waits at the log server.
        if !self.is_pulling {
            self.request = self.request.plus(1);
        }
        self.is_pulling = true;
        self.asked_want = want;
        self.sent_at = cx.now;
        self.wait = Duration::from_millis(wait_ms);
        let unconfirmed = self.unconfirmed.as_ref().map(|snapshot| snapshot.last.version);
        let pull = Pull {
            request: self.request,
            streams: vec![StreamId::CATALOG],
            after: unconfirmed.map_or(self.replica.through, |version| version.minus_saturating(1)),
            bytes_max: u32::try_from(cx.knobs.pull_bytes_max).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(wait_ms).unwrap_or(u32::MAX),
            want: unconfirmed.or(want).unwrap_or_default(),
            filter: Filter::new(),
        };
        cx.send(self.holders[self.holder], self.epoch, pull);
    }

    /// Whether a response is to one of its pulls. The previous epoch's follower may have had the same
    /// address.
    pub(crate) fn has_asked(&self, from: Endpoint, request: RequestId) -> bool {
        (self.epoch.0 << PULLS_OF_EPOCH_BITS..=self.request.0).contains(&request.0)
            && self.holders.contains(&from)
    }

    /// Sends the next pull to another log server, because this one's catalog is damaged.
    pub(crate) const fn avoid_log_server(&mut self) {
        self.holder = (self.holder + 1) % self.holders.len();
        self.damage_count += 1;
    }

    pub(crate) const fn are_all_damaged(&self) -> bool {
        self.damage_count >= self.holders.len()
    }

    /// Returns whether the next pull is due at once, or what is wrong with the records.
    pub(crate) fn handle_pulled(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pulled: &Pulled,
    ) -> Result<bool, String> {
        if self.has_asked(from, pulled.request)
            && let Some(snapshot) = self.unconfirmed.take_if(|of| pulled.through >= of.last.version)
        {
            if blocks(pulled).all(|(block, _)| block != snapshot.last) {
                self.is_pulling = false;
                return Ok(true);
            }
            cx.mark(Mark::CatalogSnapshotUsed);
            self.replica = snapshot.replica;
            self.last = snapshot.last;
            self.is_from_snapshot = true;
        }
        let is_last = self.is_pulling && pulled.request == self.request;
        let is_news = pulled.through > self.replica.through;
        let has_gap = pulled.after > self.replica.through;
        if !self.has_asked(from, pulled.request) || has_gap || !(is_last || is_news) {
            return Ok(false);
        }
        assert!(pulled.through >= pulled.after, "{} after {}", pulled.through, pulled.after);
        self.is_pulling = false;
        self.apply(pulled, cx.knobs.deleted_streams_max as usize)
            .inspect_err(|_| self.avoid_log_server())?;
        self.damage_count = 0;
        // Avoid a busy loop with a log server that responds early and without progress.
        Ok(pulled.through > pulled.after || cx.now.since(self.sent_at) >= self.wait)
    }

    fn apply(&mut self, pulled: &Pulled, deleted_max: usize) -> Result<(), String> {
        let mut start = 0;
        for (last, block) in blocks(pulled) {
            let bytes = block.bytes as usize;
            let body = pulled.payload.slice(start, bytes).ok_or("a block is truncated")?;
            start += bytes;
            if block.stream != StreamId::CATALOG {
                return Err(format!("{} was not requested", block.stream));
            }
            if last.version <= self.replica.through {
                continue;
            }
            if crc32c::crc32c(&body) != block.checksum {
                return Err(format!("checksum mismatch at {}", block.base_offset));
            }
            let records = decode_block(&body).map_err(|error| error.to_string())?;
            // This node kept running, or kept its snapshot, while the cluster was restored or salvaged.
            if block.base_offset < self.last.end
                || (self.is_from_snapshot && records.iter().any(Fork::is_in))
            {
                self.replica = CatalogReplica::default();
                self.last = LastBlock::default();
                self.is_from_snapshot = false;
                return Ok(());
            }
            for record in &records {
                self.replica.apply(last.version, record).map_err(|refusal| refusal.to_string())?;
            }
            self.replica.forget_deleted(deleted_max);
            self.last = last;
            self.replica.through = last.version;
        }
        self.replica.through = self.replica.through.max(pulled.through);
        Ok(())
    }
}

fn blocks(pulled: &Pulled) -> impl Iterator<Item = (LastBlock, &PulledBlock)> {
    let versions = pulled.versions.iter().flat_map(|of| (0..of.block_count).map(move |_| of));
    versions.zip(&pulled.blocks).map(|(of, block)| {
        let end = block.base_offset.plus(block.record_count.into());
        (
            LastBlock {
                version: of.version,
                commit_time: of.commit_time,
                end,
                checksum: block.checksum,
            },
            block,
        )
    })
}

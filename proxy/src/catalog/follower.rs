//! Keeps a replica of the catalog current, with one long poll at a log server.

use core::time::Duration;

use common::internal::CatalogReplica;
use common::message::{EpochPlan, Pull, Pulled};
use common::record::decode_block;
use common::{Cx, Endpoint, Epoch, Filter, Mark, Offset, RequestId, StreamId, Time, Version};

/// An epoch's pulls are numbered from its own range: room for 2^40 of them, and for 2^24 epochs.
const PULLS_OF_EPOCH_BITS: u32 = 40;

/// Each `want` is the lowest version for which the owner waits.
#[derive(Clone, Debug)]
pub(crate) struct CatalogFollower {
    pub(crate) replica: CatalogReplica,
    /// The offset after the last applied record.
    end: Offset,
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
            end: Offset::ZERO,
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
        if other.end >= self.end {
            let through = self.replica.through.max(other.replica.through);
            self.replica = other.replica.clone();
            self.replica.through = through;
            self.end = other.end;
        }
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
        let pull = Pull {
            request: self.request,
            streams: vec![StreamId::CATALOG],
            after: self.replica.through,
            bytes_max: u32::try_from(cx.knobs.pull_bytes_max).unwrap_or(u32::MAX),
            wait_ms: u32::try_from(wait_ms).unwrap_or(u32::MAX),
            want: want.unwrap_or_default(),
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
        cx: &Cx<'_>,
        from: Endpoint,
        pulled: &Pulled,
    ) -> Result<bool, String> {
        let is_last = self.is_pulling && pulled.request == self.request;
        let is_news = pulled.through > self.replica.through;
        let has_gap = pulled.after > self.replica.through;
        if !self.has_asked(from, pulled.request) || has_gap || !(is_last || is_news) {
            return Ok(false);
        }
        assert!(pulled.through >= pulled.after, "{} after {}", pulled.through, pulled.after);
        self.is_pulling = false;
        self.apply(pulled).inspect_err(|_| self.avoid_log_server())?;
        self.damage_count = 0;
        // Avoid a busy loop with a log server that responds early and without progress.
        Ok(pulled.through > pulled.after || cx.now.since(self.sent_at) >= self.wait)
    }

    fn apply(&mut self, pulled: &Pulled) -> Result<(), String> {
        let versions = pulled.versions.iter();
        let versions = versions.flat_map(|of| (0..of.block_count).map(|_| of.version));
        let mut start = 0;
        for (version, block) in versions.zip(&pulled.blocks) {
            let bytes = block.bytes as usize;
            let body = pulled.payload.slice(start, bytes).ok_or("a block is truncated")?;
            start += bytes;
            if block.stream != StreamId::CATALOG {
                return Err(format!("{} was not requested", block.stream));
            }
            if version <= self.replica.through {
                continue;
            }
            if crc32c::crc32c(&body) != block.checksum {
                return Err(format!("checksum mismatch at {}", block.base_offset));
            }
            if block.base_offset < self.end {
                // This node kept running while the cluster was restored.
                self.replica = CatalogReplica::default();
                self.end = Offset::ZERO;
                return Ok(());
            }
            for record in decode_block(&body).map_err(|error| error.to_string())? {
                self.replica.apply(version, &record).map_err(|refusal| refusal.to_string())?;
            }
            self.end = block.base_offset.plus(block.record_count.into());
            self.replica.through = version;
        }
        self.replica.through = self.replica.through.max(pulled.through);
        Ok(())
    }
}

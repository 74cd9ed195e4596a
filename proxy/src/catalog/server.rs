//! A node's replica of the catalog. It serves clients' lookups, and outlives epochs, so that a new proxy
//! pulls only the latest changes.
//!
//! ```text
//!  log server --Pulled--> replica --ReadCatalog, once through >= at_least--> CatalogExcerpt
//!                          |   ^
//!              at its start v   | to share their memory
//!                       this node's proxies
//! ```
//!
//! No role waits for it, so a recovery does not depend on it.

use core::time::Duration;
use std::collections::BTreeMap;

use common::catalog::Catalog;
use common::internal::{CatalogReplica, CatalogSnapshot, LOOKUP_STREAMS_MAX, Selector};
use common::message::{EpochPlan, Pulled, ReadCatalog, Refused};
use common::{
    Code, Cx, Endpoint, Epoch, LogBug, Mark, Message, Refusal, RequestId, Time, Timer, Version,
};

use super::follower::CatalogFollower;
use crate::Proxy;

/// The memory of the lookups that wait for the replica.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// The state machine. Its owner passes it the messages and the timer of one address.
#[derive(Clone, Debug)]
pub struct CatalogServer {
    timer: Timer,
    /// `None` until an epoch serves.
    follower: Option<CatalogFollower>,
    /// That of an earlier life, until the replica has begun.
    snapshot: Option<CatalogSnapshot>,
    /// The recovery version of that epoch. A replica below it is still being loaded.
    loaded_at: Version,
    /// By the version that each needs, with its arrival time.
    waiting: BTreeMap<(Version, Endpoint, RequestId), (Time, ReadCatalog)>,
    waiting_bytes: usize,
    armed: Option<Time>,
}

impl CatalogServer {
    /// It arms only this timer.
    #[must_use]
    pub fn new(timer: Timer) -> Self {
        Self {
            timer,
            follower: None,
            snapshot: None,
            loaded_at: Version::ZERO,
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            armed: None,
        }
    }

    /// Lets the replica begin there, if the cluster's catalog turns out to continue it.
    pub fn resume(&mut self, snapshot: CatalogSnapshot) {
        self.snapshot = Some(snapshot);
    }

    /// What a later life can [resume](CatalogServer::resume) from.
    #[must_use]
    pub fn snapshot(&self) -> Option<CatalogSnapshot> {
        self.follower.as_ref()?.snapshot()
    }

    /// Discards the replica if the new epoch lacks its versions, because an operator has accepted their loss.
    pub fn begin_epoch(&mut self, cx: &mut Cx<'_>, plan: &EpochPlan) {
        let is_lost = |own: &mut CatalogFollower| {
            own.replica.through > plan.recovery_version && own.replica.through < plan.first_version
        };
        if self.follower.take_if(is_lost).is_some() {
            self.refuse_older(cx, Duration::ZERO, &outdated());
        }
    }

    /// Continues at the log servers of an epoch that has begun to serve.
    pub fn follow(&mut self, cx: &mut Cx<'_>, plan: &EpochPlan) {
        let mut follower = CatalogFollower::new(plan);
        match &self.follower {
            Some(earlier) => follower.adopt(earlier),
            None => self.loaded_at = plan.recovery_version,
        }
        follower.offer(self.snapshot.as_ref(), plan);
        self.follower = Some(follower);
        self.advance(cx, CatalogFollower::pull);
    }

    /// A proxy that begins with this replica.
    #[must_use]
    pub fn new_proxy(&self, plan: &EpochPlan, index: u8) -> Proxy {
        let mut proxy = Proxy::new(plan, index);
        if let Some(own) = &self.follower {
            proxy.catalog.follower.adopt(own);
        }
        proxy.catalog.follower.offer(self.snapshot.as_ref(), plan);
        proxy
    }

    /// Saves applying the records that a local proxy has, and their memory.
    pub fn share_with(&mut self, proxy: &Proxy) {
        if let Some(own) = &mut self.follower {
            own.adopt(&proxy.catalog.follower);
        }
    }

    /// `None` until an epoch serves.
    #[must_use]
    pub fn catalog(&self) -> Option<&Catalog> {
        self.follower.as_ref().map(|follower| &follower.replica.catalog)
    }

    /// `None` until it has read the catalog of the epochs before this life.
    #[must_use]
    pub fn loaded_replica(&self) -> Option<&CatalogReplica> {
        Some(&self.follower.as_ref()?.replica).filter(|replica| replica.through >= self.loaded_at)
    }

    /// The numbers of live and of deleted streams.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        self.catalog().map_or((0, 0), Catalog::counts)
    }

    /// Takes a lookup, or a log server's response.
    pub fn handle_message(&mut self, cx: &mut Cx<'_>, from: Endpoint, message: Message) {
        match message {
            Message::ReadCatalog(read) => self.handle_read(cx, from, *read),
            Message::Pulled(pulled) => self.handle_pulled(cx, from, &pulled),
            Message::Refused(Refused { request, refusal })
                if refusal.code() == Code::Corrupt
                    && self.follower.as_ref().is_some_and(|own| own.has_asked(from, request)) =>
            {
                self.follower.iter_mut().for_each(CatalogFollower::avoid_log_server);
                self.handle_damage(cx, refusal.detail);
            }
            _ => {}
        }
    }

    /// Repeats an overdue pull, and refuses the lookups that have waited too long.
    pub fn handle_timer(&mut self, cx: &mut Cx<'_>) {
        self.armed = None;
        self.advance(cx, CatalogFollower::retry);
        self.refuse_older(cx, Duration::from_millis(cx.knobs.retransmit_ms), &outdated());
    }

    fn handle_read(&mut self, cx: &mut Cx<'_>, client: Endpoint, read: ReadCatalog) {
        let request = read.request;
        if let Err(refusal) = self.admit(&read) {
            return cx.send(client, Epoch::ZERO, Refused { request, refusal });
        }
        let is_stale = cx.knobs.plants.is_active_in_log(LogBug::LookupStale);
        let needs = if is_stale { Version::ZERO } else { read.at_least.max(self.loaded_at) };
        self.waiting.entry((needs, client, request)).or_insert_with(|| {
            self.waiting_bytes += read.bytes();
            (cx.now, read)
        });
        // Lookups that wait for a distant version must not keep out the others.
        while self.waiting_bytes > WAITING_BYTES_MAX
            && let Some(((_, client, request), (_, read))) = self.waiting.pop_last()
        {
            self.waiting_bytes -= read.bytes();
            let detail = format!("{} lookups wait for the catalog", self.waiting.len());
            let refusal = Refusal::new(Code::Overloaded, detail);
            cx.send(client, Epoch::ZERO, Refused { request, refusal });
        }
        self.advance(cx, CatalogFollower::hurry);
    }

    fn admit(&self, read: &ReadCatalog) -> Result<(), Refusal> {
        let (count, bytes) = (read.selectors.len(), read.bytes());
        if count > LOOKUP_STREAMS_MAX || bytes > WAITING_BYTES_MAX / 4 {
            let detail = format!("a lookup of {count} names or ids and {bytes} bytes is too large");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        // Each walks the history of its name, although it selects one stream.
        if read.selectors.iter().filter(|of| matches!(of, Selector::NameAt(..))).count() > 1 {
            return Err(Refusal::new(
                Code::LimitExceeded,
                "a lookup may have one name at a version",
            ));
        }
        if self.follower.is_none() {
            return Err(Refusal::new(Code::Recovering, "no epoch has served on this node"));
        }
        Ok(())
    }

    fn handle_pulled(&mut self, cx: &mut Cx<'_>, from: Endpoint, pulled: &Pulled) {
        let Some(follower) = &mut self.follower else { return };
        match follower.handle_pulled(cx, from, pulled) {
            Ok(true) => self.advance(cx, CatalogFollower::pull),
            Ok(false) => self.advance(cx, CatalogFollower::hurry),
            Err(detail) => self.handle_damage(cx, detail),
        }
    }

    /// Tries the next log server at once. If none is intact, the timer repeats the pull.
    fn handle_damage(&mut self, cx: &mut Cx<'_>, detail: String) {
        if !self.follower.as_ref().is_some_and(CatalogFollower::are_all_damaged) {
            return self.advance(cx, CatalogFollower::pull);
        }
        self.refuse_older(cx, Duration::ZERO, &Refusal::new(Code::Corrupt, detail));
    }

    /// Responds to the lookups whose version the replica has reached, and lets `pull` request the next one.
    fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        pull: fn(&mut CatalogFollower, &mut Cx<'_>, Option<Version>),
    ) {
        let Some(follower) = &mut self.follower else { return };
        let replica = &follower.replica;
        self.snapshot.take_if(|_| replica.through > Version::ZERO);
        // One step builds a bounded amount, and the timer continues at once.
        let mut built_count = 0;
        while built_count < LOOKUP_STREAMS_MAX
            && let Some(first) =
                self.waiting.first_entry().filter(|of| of.key().0 <= replica.through)
        {
            let ((_, client, request), (_, read)) = first.remove_entry();
            self.waiting_bytes -= read.bytes();
            cx.mark(Mark::CatalogLookup);
            match replica.excerpt(&read, LOOKUP_STREAMS_MAX) {
                Ok(excerpt) => {
                    built_count += 1 + read.selectors.len() + excerpt.streams.len();
                    cx.send(client, Epoch::ZERO, excerpt);
                }
                Err(refusal) => {
                    built_count += LOOKUP_STREAMS_MAX;
                    cx.send(client, Epoch::ZERO, Refused { request, refusal });
                }
            }
        }
        let needed = self.waiting.keys().next().map(|(needs, ..)| *needs);
        let want = needed.filter(|needs| *needs > replica.through);
        pull(follower, cx, want);
        let due = if needed == want { follower.retry_at(cx) } else { cx.now };
        if self.armed.is_none_or(|armed| due < armed) {
            self.armed = Some(due);
            cx.arm(self.timer, due.max(cx.now));
        }
    }

    fn refuse_older(&mut self, cx: &mut Cx<'_>, age: Duration, refusal: &Refusal) {
        let now = cx.now;
        let older = self.waiting.extract_if(.., |_, (arrived, _)| now.since(*arrived) >= age);
        for ((_, client, request), (_, read)) in older {
            self.waiting_bytes -= read.bytes();
            cx.send(client, Epoch::ZERO, Refused { request, refusal: refusal.clone() });
        }
    }
}

/// The client then tries another node.
fn outdated() -> Refusal {
    Refusal::new(Code::Recovering, "this node's catalog is not up to date")
}

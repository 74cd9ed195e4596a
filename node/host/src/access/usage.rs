//! What each principal uses of this node. Its account is shared by all its connections, and outlasts them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use common::{Code, Refusal};

use super::limits::{Bucket, Limits};
use super::{Access, Direction, Principal};

/// A principal's refusals are logged this often at most.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_AFTER_MS: u32 = 100;
/// A response gets at most this part of a second's bytes.
const READS_PER_SECOND_MIN: u64 = 8;
/// One part in this many of the write rate is reserved for small requests.
const RESERVE_PARTS: u64 = 8;
/// Principals in the status and in metrics.
const REPORTED_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct Accounts {
    by_principal: Mutex<BTreeMap<Principal, Arc<Mutex<Usage>>>>,
    pulls: Slots,
}

/// A handle on one principal's usage. It follows the limits of the policy in force.
pub(crate) struct Account {
    access: Access,
    principal: Principal,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    /// By [`Direction`].
    buckets: [Bucket; 2],
    /// Admits small writes while a large one has overdrawn the rate. They count against both buckets.
    reserve: Bucket,
    connections: Slots,
    pulls: Slots,
    /// Those who wait for a pull slot take it in turn.
    pull_queue: Arc<tokio::sync::Mutex<()>>,
    write_queue: Arc<tokio::sync::Mutex<()>>,
    throttled: u64,
    refused: u64,
    logged_at: Option<Instant>,
}

#[derive(Default)]
struct Slots(Arc<()>);

/// Counts against a limit until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Slot {
    _counted: Arc<()>,
}

impl Access {
    pub(crate) fn account(&self, principal: &Principal) -> Account {
        let mut all = lock(&self.0.accounts.by_principal);
        if !all.contains_key(principal) {
            // So the policy and the open connections bound the number of accounts.
            all.retain(|of, usage| Arc::strong_count(usage) > 1 || self.grants(of).is_listed);
        }
        let usage = all.entry(principal.clone()).or_default().clone();
        Account { access: self.clone(), principal: principal.clone(), usage }
    }

    /// `permissions.usage` of the node's status.
    pub(super) fn report_usage(&self) -> Vec<status::Usage> {
        let all = lock(&self.0.accounts.by_principal);
        let listed =
            all.iter().filter(|(of, _)| **of != Principal::Node && self.grants(of).is_listed);
        let entries = listed.take(REPORTED_MAX).map(|(principal, usage)| {
            let usage = lock(usage);
            status::Usage {
                principal: principal.name().to_owned(),
                connections: usage.connections.count(),
                pulls_waiting: usage.pulls.count(),
                written_bytes: usage.buckets[Direction::Write as usize].total_bytes,
                read_bytes: usage.buckets[Direction::Read as usize].total_bytes,
                throttled: usage.throttled,
                refused: usage.refused,
            }
        });
        entries.collect()
    }
}

impl Account {
    pub(crate) fn connect(&self) -> Result<Slot, Refusal> {
        let (limit, mut usage) = (self.limits().connections_max, lock(&self.usage));
        match limit.filter(|limit| usage.connections.count() >= limit.get()) {
            Some(limit) => Err(self.refuse(&mut usage, "connections_max", limit.get())),
            None => Ok(usage.connections.take()),
        }
    }

    /// Without a limit of its own, a principal may hold as many of the node's slots as remain free. Some are
    /// thus always left for the next one (dynamic thresholds: Choudhury and Hahne, 1998).
    pub(crate) fn begin_pull(&self, node_max: u64) -> Result<[Slot; 2], Refusal> {
        let all = &self.access.0.accounts.pulls;
        let (setting, limit) = match self.limits().pulls_waiting_max {
            Some(limit) => ("pulls_waiting_max", limit.get()),
            None => ("share of the node's pulls_waiting_max", node_max.saturating_sub(all.count())),
        };
        let mut usage = lock(&self.usage);
        if usage.pulls.count() >= limit {
            return Err(self.refuse(&mut usage, setting, limit));
        }
        Ok([usage.pulls.take(), all.take()])
    }

    /// Like [`Account::begin_pull`], for a protocol that has no fitting refusal.
    pub(crate) async fn wait_to_pull(&self, node_max: u64) -> [Slot; 2] {
        let queue = lock(&self.usage).pull_queue.clone();
        let _first = queue.lock().await;
        loop {
            if let Ok(slots) = self.begin_pull(node_max) {
                return slots;
            }
            tokio::time::sleep(Duration::from_millis(RETRY_AFTER_MS.into())).await;
        }
    }

    /// Writers wait out their pauses in turn, so that each sees the charge of the one before.
    pub(crate) async fn wait_to_write(&self) -> tokio::sync::OwnedMutexGuard<()> {
        let queue = lock(&self.usage).write_queue.clone();
        queue.lock_owned().await
    }

    /// Counts bytes unless it refuses them, and returns the pause from before.
    pub(crate) fn admit(
        &self,
        direction: Direction,
        bytes: u64,
        longest: Duration,
    ) -> Result<Duration, Refusal> {
        let is_reserved =
            matches!(direction, Direction::Write) && self.pause(direction) > longest && {
                let rate = self.reserve_rate();
                lock(&self.usage).reserve.try_take(Instant::now(), bytes, rate)
            };
        let pause = if is_reserved { longest } else { self.pause_within(direction, longest)? };
        self.charge(direction, bytes);
        Ok(pause)
    }

    /// Counts what an admitted request stores beyond its own size, so that it cannot pass as small again.
    pub(crate) fn charge_stored(&self, bytes: u64) {
        if !self.charge(Direction::Write, bytes).is_zero() {
            let rate = self.reserve_rate();
            lock(&self.usage).reserve.take(Instant::now(), bytes, rate);
        }
    }

    pub(crate) fn refund(&self, direction: Direction, bytes: u64) {
        lock(&self.usage).buckets[direction as usize].refund(bytes);
    }

    /// Counts bytes, and returns the resulting [pause](Self::pause).
    pub(crate) fn charge(&self, direction: Direction, bytes: u64) -> Duration {
        let (rate, mut usage) = (self.rate(direction), lock(&self.usage));
        let pause = usage.buckets[direction as usize].take(Instant::now(), bytes, rate);
        usage.throttled += u64::from(bytes > 0 && !pause.is_zero());
        pause
    }

    /// How long the principal must rest to be within its rate.
    pub(crate) fn pause(&self, direction: Direction) -> Duration {
        self.charge(direction, 0)
    }

    /// The pause, or a refusal if it exceeds `longest`.
    pub(crate) fn pause_within(
        &self,
        direction: Direction,
        longest: Duration,
    ) -> Result<Duration, Refusal> {
        let pause = self.pause(direction);
        if pause <= longest {
            return Ok(pause);
        }
        let rate = self.rate(direction).unwrap_or_default();
        let setting = match direction {
            Direction::Write => "write_bytes_per_second",
            Direction::Read => "read_bytes_per_second",
        };
        let mut refusal = self.refuse(&mut lock(&self.usage), setting, rate);
        refusal.retry_after_ms = (pause - longest).as_millis().try_into().unwrap_or(u32::MAX);
        Err(refusal)
    }

    /// The size of one pull or fetch. If all connections read at once, they take one second of the rate, so
    /// none of them makes another wait long enough to be refused.
    pub(crate) fn read_bytes_max(&self) -> Option<u64> {
        let rate = self.rate(Direction::Read)?;
        Some(rate.div_ceil(lock(&self.usage).connections.count().max(READS_PER_SECOND_MIN)))
    }

    fn rate(&self, direction: Direction) -> Option<u64> {
        self.limits().rate(direction)
    }

    fn reserve_rate(&self) -> Option<u64> {
        self.rate(Direction::Write).map(|rate| rate.div_ceil(RESERVE_PARTS))
    }

    fn limits(&self) -> Limits {
        self.access.grants(&self.principal).limits
    }

    fn refuse(&self, usage: &mut Usage, setting: &str, limit: u64) -> Refusal {
        let principal = self.principal.name();
        let detail = format!("principal {principal:?} has reached its {setting} ({limit})");
        usage.refused += 1;
        if usage.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            usage.logged_at = Some(Instant::now());
            tracing::warn!(code = "principal_limit", principal, "{detail}");
        }
        Refusal::later(Code::Overloaded, detail, RETRY_AFTER_MS)
    }
}

impl Slots {
    fn take(&self) -> Slot {
        Slot { _counted: self.0.clone() }
    }

    fn count(&self) -> u64 {
        Arc::strong_count(&self.0) as u64 - 1
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

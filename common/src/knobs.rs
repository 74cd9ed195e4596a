//! Knobs: every limit and interval, with its unit, its default and the range that the simulator draws from.

use crate::internal::MemoryBudget;
use crate::{InjectedBugs, Prng};

/// LIFE in versions, at most: how long after its read version a transaction can commit.
pub const LIFE_VERSIONS_MAX: u64 = 5_000_000;
/// FENCE_JUMP in versions: RTV - RV.
pub const FENCE_JUMP_VERSIONS: u64 = 20_000_000;
/// Versions skipped for each microsecond of downtime. A running cluster uses 1, and `FENCE_JUMP_VERSIONS` for
/// each recovery, so a restored backup starts above every version of the history that it replaces unless
/// there was more than about one recovery a second, averaged from the backup to the restore.
pub const VERSIONS_PER_DOWNTIME_US: u64 = 32;
/// Limits what a wrong clock can skip: one year.
pub const DOWNTIME_US_MAX: u64 = 365 * 86_400 * 1_000_000;
/// The largest audit block that may use the segments which a full disk reserves for trims. It is well
/// below a quarter of a page, so that those segments stay sparse enough to be compacted.
pub const AUDIT_BYTES_WHEN_FULL: u32 = 512;

// I5. A read version of an old epoch is at most RV plus what was in flight above it, which is bounded by LIFE
// (pushed but uncommitted versions are at most LIFE ahead of the known committed version). So at RTV it is
// older than FENCE_JUMP - LIFE > LIFE, thus too old by the first decision of an empty conflict set.
const _: () = assert!(FENCE_JUMP_VERSIONS > 2 * LIFE_VERSIONS_MAX);

/// A knob's entry in the reference.
#[derive(Clone, Copy, Debug)]
pub struct KnobInfo {
    /// The section that lists it.
    pub group: &'static str,
    /// The name.
    pub name: &'static str,
    /// The default value.
    pub default: u64,
    /// The field's documentation.
    pub description: &'static str,
}

macro_rules! knobs {
    ($([$group:literal]
        $($(#[doc = $doc:literal])* $name:ident = $default:expr, $low:expr => $high:expr;)*
    )+) => {
        knobs! { $($($(#[doc = $doc])* $name = $default, $low => $high;)*)+ }

        impl Knobs {
            /// Describes every knob.
            pub const REFERENCE: &[KnobInfo] = &[$($(KnobInfo {
                group: $group,
                name: stringify!($name),
                default: $default,
                description: concat!($($doc),*).trim_ascii(),
            },)*)+];
        }
    };
    ($($(#[$doc:meta])* $name:ident = $default:expr, $low:expr => $high:expr;)*) => {
        /// Limits and intervals of all roles.
        #[derive(Clone, PartialEq, Eq, Debug, Hash)]
        pub struct Knobs {
            $($(#[$doc])* pub $name: u64,)*
            /// Bugs that the simulator has switched on; see [`Cx::has_bug`](crate::Cx::has_bug).
            pub plants: InjectedBugs,
            /// Sets the limits that have no knob.
            #[doc(hidden)]
            pub memory: MemoryBudget,
        }

        impl Default for Knobs {
            fn default() -> Self {
                Self { $($name: $default,)* plants: InjectedBugs::NONE, memory: MemoryBudget::UNLIMITED }
            }
        }

        impl Knobs {
            /// Every knob's name, with its value here.
            #[must_use]
            pub fn list(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }

            /// Sets a knob by name; `false` when there is none of that name.
            #[must_use]
            pub fn set(&mut self, name: &str, value: u64) -> bool {
                match name {
                    $(stringify!($name) => self.$name = value,)*
                    _ => return false,
                }
                true
            }

            /// Draws a random subset of the knobs from their simulated ranges; the others keep the
            /// simulator's everyday value, the middle of a small cluster's life.
            pub fn randomize(&mut self, prng: &mut Prng) {
                $(if prng.chance(1, 4) {
                    self.$name = prng.between($low, $high);
                })*
                for pages in [&mut self.segment_bytes, &mut self.read_bytes] {
                    *pages = pages.next_multiple_of(crate::disk::PAGE_BYTES);
                }
            }
        }
    };
}

// The simulator draws knobs in this order: moving one changes what every seed does.
knobs! {
    ["Sequencer"]
    /// Versions per second of the sequencer's clock.
    versions_per_second = 1_000_000, 1_000_000 => 1_000_000;
    /// Conflict window: the maximum number of versions between a read and its commit.
    life_versions = LIFE_VERSIONS_MAX, 50_000 => LIFE_VERSIONS_MAX;
    /// Interval between comparisons of resolver load; 0 disables rebalancing.
    balance_ms = 1000, 5 => 100;
    /// Load difference between adjacent resolvers, in percent of their sum, above which their split key
    /// moves.
    balance_percent = 25, 5 => 40;
    /// Load difference, in ranges since the last comparison, that a move must also exceed.
    balance_ranges_min = 10_000, 1 => 20;

    ["Transactions"]
    /// Maximum size of a transaction: keys, records and per-stream entries.
    transaction_bytes_max = 48 << 20, 16 << 10 => 64 << 10;
    /// Maximum size of a conflict key.
    key_bytes_max = 10 << 10, 64 => 512;
    /// Maximum read ranges, and maximum write ranges, per transaction.
    transaction_ranges_max = 100_000, 64 => 1000;

    ["Proxy"]
    /// Maximum transactions per batch.
    batch_transactions_max = 4096, 1 => 16;

    ["Log server"]
    /// Total disk read rate for lagging consumers while commits are running; 0 is unlimited. Each consumer
    /// may still read at twice the write rate of its streams.
    pull_disk_bytes_per_second = 32 << 20, 1 << 20 => 64 << 20;

    ["Proxy"]
    /// Minimum block size for LZ4 compression, which is kept only if it saves space; 0 disables it.
    packed_block_bytes_min = 0, 0 => 400;
    /// Minimum uncompressed size of a block that keeps the batches of Kafka producers, instead of being
    /// compressed again; 0 keeps none.
    kafka_block_bytes_min = 1024, 0 => 100;
    /// Size at which a batch closes.
    batch_bytes_max = 1 << 20, 1 << 10 => 64 << 10;
    /// Maximum batches in the commit pipeline; the next batch fills meanwhile.
    batches_in_flight_max = 16, 1 => 4;
    /// Batch outcomes unconfirmed by a resolver above which a proxy keeps only one batch in flight.
    settlements_max = 1024, 2 => 64;
    /// Maximum total size of a proxy's open requests; further commits get `overloaded`.
    proxy_bytes_max = 256 << 20, 128 << 10 => 1 << 20;
    /// Memory for outcomes kept for retransmission. Above it, or an eighth of it for one client, commits
    /// get `overloaded`. Refusals may use as much again, plus 4 KiB per client.
    proxy_outcome_bytes_max = 256 << 20, 16 << 10 => 256 << 10;
    /// Maximum open requests, and maximum ordered lanes, per client.
    client_requests_max = 4096, 16 => 64;
    /// Maximum clients tracked by a proxy.
    proxy_clients_max = 65_536, 64 => 64;
    /// Interval between the empty batches of an idle proxy.
    heartbeat_ms = 1000, 20 => 500;
    /// Delay before an unanswered request to another role is resent.
    retransmit_ms = 500, 5 => 100;
    /// Maximum read version requests waiting for an epoch liveness check.
    read_versions_waiting_max = 65_536, 4 => 64;
    /// Long-poll time of the catalog pulls of nodes and proxies.
    catalog_wait_ms = 1000, 10 => 200;

    ["Log server"]
    /// Size of a segment file; a multiple of 4096.
    segment_bytes = 64 << 20, 256 << 10 => 256 << 10;
    /// Maximum size of one group commit.
    flush_bytes_max = 4 << 20, 4 << 10 => 64 << 10;
    /// Accepted but unflushed data above which writes from proxies wait.
    unflushed_bytes_max = 128 << 20, 256 << 10 => 1 << 20;
    /// Cache of recent frames for tailing consumers.
    tail_bytes_max = 128 << 20, 4 << 10 => 64 << 10;
    /// Cache of index pages of sealed segments.
    index_bytes_max = 64 << 20, 4 << 10 => 64 << 10;
    /// Minimum interval between segment compactions; 0 disables them. A segment qualifies once at most a
    /// quarter of it has been live for ten intervals.
    condense_ms = 1000, 1 => 100;
    /// Trimmed streams from which a trim appends to the meta instead of rewriting it.
    journal_trims_min = 1024, 1 => 16;
    /// Number of preallocated segments.
    spare_segments = 2, 1 => 2;
    /// Maximum recycled segments kept in addition. All but one are deleted after 60 x `condense_ms` unused.
    spare_segments_max = 16, 2 => 4;
    /// Read size for scans and catch-up; a multiple of 4096.
    read_bytes = 2 << 20, 8 << 10 => 64 << 10;
    /// Maximum concurrent reads of a scan.
    scan_reads_max = 4, 1 => 4;
    /// Maximum pulls waiting or reading; further pulls get `overloaded`. Twice as many are
    /// admitted if they need not wait.
    pulls_waiting_max = 16_384, 8 => 64;
    /// Maximum size of a pull response; a larger single version is still sent whole.
    pull_bytes_max = 4 << 20, 1 << 10 => 64 << 10;
    /// Read-ahead memory for lagging consumers; 0 disables read-ahead.
    read_ahead_bytes_max = 32 << 20, 0 => 256 << 10;
    /// Maximum long-poll time of a pull.
    pull_wait_ms_max = 10_000, 10 => 1000;
    /// Poll interval of a log server that has caught up but not rejoined. An unanswered request is resent
    /// after ten intervals.
    copy_ms = 20, 5 => 50;
    /// Delay before retrying the repair of a corrupt block that no replica could supply.
    mend_retry_ms = 5000, 20 => 300;
    /// Maximum time that a pull waits for the repair of a corrupt block.
    mend_wait_ms = 500, 1 => 200;
    /// Read rate of the background checksum scrub; 0 disables it.
    scrub_bytes_per_second = 8 << 20, 64 << 10 => 8 << 20;
    /// Pause between scrub passes.
    scrub_rest_ms = 86_400_000, 10 => 1000;
    /// Maximum copy rate of a replica that is catching up, also below `min_replicas`.
    copy_bytes_per_second = 128 << 20, 16 << 10 => 64 << 20;
    /// Maximum streams per transaction, pull or describe request.
    pull_streams_max = 10_000, 16 => 64;
    /// Maximum out-of-order batches buffered by a log server.
    pushes_waiting_max = 1024, 4 => 64;
    /// Time to live of idempotency ids, in versions; the default is about 10 minutes.
    id_life_versions = 600_000_000, 10_000_000 => 60_000_000;
    /// Maximum idempotency ids in memory that clients generated; the oldest are evicted first.
    ids_max = 4_000_000, 1000 => 1000;
    /// Maximum idempotency ids in memory that applications chose. Beyond it, the principal with the most gets
    /// `limit_exceeded`.
    application_ids_max = 32_000_000, 1000 => 1000;

    ["Resolver"]
    /// Maximum out-of-order batches buffered by a resolver.
    resolves_waiting_max = 1024, 4 => 64;
    /// Size of write ranges with unknown outcome above which the next batch waits.
    unsettled_bytes_max = 64 << 20, 256 => 64 << 10;
    /// On average one in this many ranges is sampled to choose split keys.
    sampled_ranges = 64, 1 => 4;
    /// Scales how much of the expired conflict history is freed after each batch.
    eviction_entries = 256, 1 => 64;
    /// Memory of the conflict set above which the conflict window shrinks.
    conflict_set_bytes_max = 4 << 30, 4 << 30 => 4 << 30;

    ["Leader"]
    /// Delay before a recovery phase is retried.
    recovery_retry_ms = 1000, 20 => 200;
    /// Maximum backoff after a failed register operation.
    register_backoff_ms_max = 2000, 20 => 200;
    /// Interval between leader heartbeats.
    leader_beat_ms = 50, 10 => 100;
    /// Election timeout: a candidate takes over after 1 to 1.5 times this long without a heartbeat.
    leader_silence_ms = 250, 200 => 2000;
    /// Recovery time after which a leader stops its heartbeats so that another candidate can try.
    recovery_patience_ms = 10_000, 2000 => 10_000;
    /// Interval between the heartbeats of nodes. A node that misses six in a row has failed, or more if
    /// it has been slow before.
    watch_ms = 50, 20 => 200;
    /// Time that a batch may wait for unresponsive roles before the proxy asks for a new epoch.
    stall_ms = 5000, 1000 => 8000;
    /// Time that a recovery waits for optional nodes that are not known to have failed.
    finding_ms = 200, 20 => 1000;
    /// Downtime after which a log server's streams move to a standby or to the others; 0 disables that.
    replace_after_ms = 600_000, 700 => 15_000;

    ["Client"]
    /// Request timeout; after it the client looks up the outcome of a commit.
    client_timeout_ms = 5000, 50 => 500;
    /// Maximum backoff between attempts.
    client_backoff_ms_max = 1000, 20 => 200;
    /// Maximum requests in flight per client.
    client_in_flight_max = 2048, 4 => 16;

    ["Placement"]
    /// 1 keeps the replicas of a stream on nodes with different labels, in a new cluster and at each
    /// change of placement. Clients of 0.1.0 are then refused if log servers share a label.
    spread_replicas = 0, 1 => 1;
    /// Time for which a log server must delay commits, or be the only full one, to be left out. A slow or
    /// hung disk is left out sooner. 0 never leaves one out.
    degraded_after_ms = 10_000, 200 => 2000;
    /// A log server is slow if three batches in four wait longer than this for it alone.
    slow_log_ms = 250, 60 => 300;

    ["Audit"]
    /// 1 records every transaction's ranges and verdict in the stream `__audit`; set by `serve --audit`.
    audit = 0, 0 => 0;
    /// Size above which the oldest audit records are trimmed; 0 is unlimited. With `--quota-bytes`, the
    /// default is at most an eighth of the quota.
    audit_bytes_max = 1 << 30, 1 << 30 => 1 << 30;
    /// Age after which audit records are trimmed; 0 is unlimited. The default is 7 days.
    audit_age_ms = 604_800_000, 604_800_000 => 604_800_000;

    ["Placement"]
    /// The first value of `min_replicas` in a cluster that has none; set by the cluster file. 0 sets none.
    min_replicas = 0, 0 => 0;
    /// A disk is slow if its flushes take longer than this, and five times as long as its peers'.
    slow_flush_ms = 20, 2 => 40;

    ["Client"]
    /// Streams from which a subscription pulls and checkpoints only those with new records.
    sparse_streams_min = 256, 1 => 32;
    /// Size of the retention ledger, in records, above which a client looks up cursors at a node.
    ledger_records_max = 4096, 0 => 16;

    ["Retention"]
    /// Deleted streams whose names a node keeps in memory. A client that asks about earlier ones reads the
    /// whole catalog.
    deleted_streams_max = 16_384, 0 => 8;
    /// Time without a checkpoint after which a consumer that holds records of that age is reported as
    /// abandoned; 0 reports none.
    abandoned_after_ms = 86_400_000, 1000 => 1000;
    /// Time without a checkpoint after which an abandoned consumer loses its cursors, but not before
    /// `abandoned_after_ms`; 0 keeps them.
    abandoned_expiry_ms = 0, 0 => 0;
    /// Trims in the first response to a log server that catches up. It doubles while more are left.
    copied_trims_min = 8192, 1 => 2;

    ["Proxy"]
    /// Longest time for which a transaction that keeps losing reserves its keys.
    reservation_ms_max = 10_000, 100 => 2000;
}

impl Knobs {
    /// `min_replicas`, if the cluster file sets it.
    #[doc(hidden)]
    #[must_use]
    pub fn given_min_replicas(&self) -> Option<u8> {
        u8::try_from(self.min_replicas).ok().filter(|minimum| *minimum > 0)
    }

    /// A set for tests and simulations: small files, short waits.
    #[must_use]
    pub fn small() -> Self {
        Self {
            transaction_bytes_max: 64 << 10,
            key_bytes_max: 256,
            batch_bytes_max: 32 << 10,
            segment_bytes: 256 << 10,
            flush_bytes_max: 64 << 10,
            unflushed_bytes_max: 1 << 20,
            tail_bytes_max: 128 << 10,
            read_bytes: 64 << 10,
            balance_ms: 100,
            balance_ranges_min: 20,
            sampled_ranges: 2,
            heartbeat_ms: 100,
            retransmit_ms: 30,
            recovery_retry_ms: 100,
            watch_ms: 100,
            replace_after_ms: 5_000,
            register_backoff_ms_max: 100,
            client_timeout_ms: 300,
            client_backoff_ms_max: 100,
            catalog_wait_ms: 100,
            sparse_streams_min: 4,
            ledger_records_max: 4,
            deleted_streams_max: 2,
            mend_retry_ms: 100,
            mend_wait_ms: 100,
            scrub_bytes_per_second: 4 << 20,
            scrub_rest_ms: 200,
            ..Self::default()
        }
    }

    /// Checks the relations that the roles rely on.
    ///
    /// # Errors
    /// The first relation that does not hold, with its numbers.
    pub fn check(&self) -> Result<(), String> {
        for (name, value, max) in [
            ("life_versions", self.life_versions, LIFE_VERSIONS_MAX),
            // An index in a batch takes two bytes.
            ("batch_transactions_max", self.batch_transactions_max, 65_535),
            ("min_replicas", self.min_replicas.max(1), 255),
        ] {
            if !(1..=max).contains(&value) {
                return Err(format!("{name} ({value}) must be from 1 to {max}"));
            }
        }
        for (name, value) in
            [("segment_bytes", self.segment_bytes), ("read_bytes", self.read_bytes)]
        {
            if !value.is_multiple_of(4096) {
                return Err(format!("{name} ({value}) must be a multiple of 4096 (whole pages)"));
            }
        }
        // A batch closes at batch_bytes_max but may hold one more transaction of the largest size.
        let batch_bytes = self.transaction_bytes_max.saturating_add(self.batch_bytes_max);
        for (name, value, min, purpose) in [
            (
                "segment_bytes",
                self.segment_bytes,
                batch_bytes.saturating_add(batch_bytes / 4 + (64 << 10)),
                "hold the largest batch (see transaction_bytes_max and batch_bytes_max)",
            ),
            (
                "id_life_versions",
                self.id_life_versions,
                LIFE_VERSIONS_MAX,
                "keep idempotency ids while a commit can be in flight",
            ),
            (
                "leader_silence_ms",
                self.leader_silence_ms,
                self.leader_beat_ms.saturating_mul(2),
                "tolerate one lost heartbeat (see leader_beat_ms)",
            ),
            (
                "proxy_bytes_max",
                self.proxy_bytes_max,
                self.transaction_bytes_max,
                "hold the largest transaction (see transaction_bytes_max)",
            ),
            ("pull_streams_max", self.pull_streams_max, 1, "read the catalog"),
        ] {
            if value < min {
                return Err(format!("{name} ({value}) must be at least {min} to {purpose}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_and_every_simulated_draw_keep_the_relations() {
        Knobs::default().check().unwrap();
        for seed in 0..1000 {
            let mut knobs = Knobs::small();
            knobs.randomize(&mut Prng::new(seed));
            knobs.check().unwrap();
        }
    }

    #[test]
    fn an_error_names_the_knob_its_value_and_the_limit() {
        for (name, value, limit) in [
            ("life_versions", 0, "from 1 to 5000000"),
            ("batch_transactions_max", 65_536, "from 1 to 65535"),
            ("read_bytes", 1, "a multiple of 4096"),
            ("segment_bytes", 4096, "at least 64290816"),
            ("id_life_versions", 4_999_999, "at least 5000000"),
            ("leader_silence_ms", 99, "at least 100"),
            ("proxy_bytes_max", 1, "at least 50331648"),
        ] {
            let mut knobs = Knobs::default();
            assert!(knobs.set(name, value));
            let error = knobs.check().unwrap_err();
            assert!(error.starts_with(&format!("{name} ({value}) must be {limit}")), "{error}");
        }
        assert!(Knobs { transaction_bytes_max: u64::MAX, ..Knobs::default() }.check().is_err());
    }

    #[test]
    fn knobs_are_set_by_name() {
        let mut knobs = Knobs::default();
        assert!(knobs.set("heartbeat_ms", 7) && knobs.heartbeat_ms == 7);
        assert!(!knobs.set("no_such_knob", 7));
    }
}

//! What a batch of seeds must have reached, so that a batch without failures has tested something.

use common::{Mark, Rarity};
use sim::faults::Fault;
use sim::run::{Options, Outcome};

use super::Mode;

/// Seeds of a batch after which a common mark must have been hit.
const COMMON_SEEDS: u64 = 2_000;
/// The same for an uncommon one.
const UNCOMMON_SEEDS: u64 = 20_000;
/// Seeds of a batch after which every kind of fault must have struck.
const FAULT_SEEDS: u64 = 200;
/// Seeds after which each count of the batch's mode must be positive.
const COUNTED_SEEDS: u64 = 50;
const TABLE_COUNTS: [&str; 27] = [
    "api.commits",
    "api.offsets_held",
    "api.offsets_taken",
    "api.partial_responses",
    "api.refusals",
    "tables.adds",
    "tables.definition_changes",
    "tables.replacements_and_new_keys",
    "tables.resets",
    "tables.tombstones",
    "tables.engine_errors",
    "tables.engines_resumed",
    "tables.excess_runs",
    "tables.expired_leases",
    "tables.expired_rows",
    "tables.lags",
    "tables.loads_after_trim",
    "tables.prefix_checkpoints",
    "tables.retried_transactions",
    "tables.served_scans",
    "tables.service_commits",
    "tables.reader_commits",
    "tables.rows_at_cursor",
    "tables.snapshot_batches",
    "tables.snapshot_scans",
    "tables.unknown_outcomes",
    "tables.unseen_streams",
];
/// Some of these are marks.
const ARCHIVE_COUNTS: [&str; 21] = [
    "archive.duties",
    "archive.restored",
    "archive.restored_after_fallback",
    "archive.restored_with_loss",
    "backup.pruned",
    "backup.restored",
    "backup.restored_with_damage",
    "bucket.deleted",
    "bucket.late",
    "bucket.outage",
    "bucket.response_lost",
    "bucket.wrong_bytes",
    "logserver.archive_read",
    "logserver.archive_read_merged",
    "logserver.evicted",
    "logserver.eviction_adopted",
    "logserver.trimmed_in_archive",
    "mistake.clone",
    "mistake.damage",
    "mistake.lagging_copy",
    "mistake.unmounted",
];
const KAFKA_COUNTS: [&str; 16] = [
    "kafka.conditional_losses",
    "kafka.coordinator_kills",
    "kafka.delayed_ends",
    "kafka.extreme_requests",
    "kafka.fetched_after_gap",
    "kafka.gateway_kills",
    "kafka.key_changes",
    "kafka.producer_reconnects",
    "kafka.record_deletions",
    "kafka.stale_marks",
    "kafka.state_trims",
    "kafka.topic_recreations",
    "kafka.transaction_commits",
    "kafka.transaction_timeouts",
    "kafka.typed_commits",
    "kafka.unfinished_reads",
];
const OPERATIONS_COUNTS: [&str; 10] = [
    "noticed.register_repaired",
    "operations.copy_started",
    "operations.drained_in_turn",
    "operations.foreign_disk",
    "operations.register_rebuilt",
    "operations.rejoined",
    "operations.settings_mixed",
    "operations.joined_emptied",
    "operations.joined_leader_lost",
    "operations.lost_while_impaired",
];
const RETENTION_COUNTS: [&str; 13] = [
    "retention.abandoned",
    "retention.age",
    "retention.audit",
    "retention.cursor",
    "retention.dropped_snapshot_read",
    "retention.dropped_table_listed",
    "retention.dropped_table_read",
    "retention.group",
    "retention.lease",
    "retention.loss_recorded",
    "retention.paused",
    "retention.purge",
    "retention.size",
];
/// One run in so many may be beyond the promise, and `BEYOND_PROMISE_MARGIN` more by chance.
const SEEDS_PER_BEYOND_PROMISE: u64 = 100;
const BEYOND_PROMISE_MARGIN: u64 = 2;

/// The marks that so many native seeds must hit.
pub(super) fn due_marks(seeds: u64) -> impl Iterator<Item = &'static str> {
    let is_due = move |mark: &&Mark| match mark.rarity() {
        Rarity::Common => seeds >= COMMON_SEEDS,
        Rarity::Uncommon => seeds >= UNCOMMON_SEEDS,
        Rarity::Rare => false,
    };
    Mark::ALL.iter().filter(is_due).map(|mark| mark.name())
}

/// The kinds of faults that must strike in so many native seeds.
pub(super) fn due_faults(seeds: u64, options: &Options) -> impl Iterator<Item = &'static str> {
    let is_drawn = |kind: &&str| !(options.without_damage && Fault::DAMAGE.contains(kind));
    Fault::KINDS.iter().copied().filter(move |kind| seeds >= FAULT_SEEDS && is_drawn(kind))
}

/// What so many seeds of a mode must count.
pub(super) const fn due_counts(seeds: u64, mode: Mode) -> &'static [&'static str] {
    match mode {
        _ if seeds < COUNTED_SEEDS => &[],
        Mode::Native | Mode::Liveness => &[],
        Mode::Kafka => &KAFKA_COUNTS,
        Mode::Tables => &TABLE_COUNTS,
        Mode::Archive => &ARCHIVE_COUNTS,
        Mode::OldRebuild => &["configure.old_rebuild"],
        Mode::Operations => &OPERATIONS_COUNTS,
        Mode::Retention => &RETENTION_COUNTS,
        Mode::Load => &[
            "load.fast_links",
            "load.slow_client",
            "load.slow_nodes",
            "load.large_commits",
            "load.scans",
            "load.throttled",
        ],
    }
}

pub(super) const fn beyond_promise_max(seeds: u64) -> u64 {
    seeds / SEEDS_PER_BEYOND_PROMISE + BEYOND_PROMISE_MARGIN
}

/// Whether a run has hit a mark, a fault or a count of this name.
pub(super) fn has_hit(outcome: &Outcome, probe: &str) -> bool {
    let marks = outcome.marks.iter().map(|(mark, count)| (mark.name(), count));
    let faults = outcome.struck.iter().map(|(kind, count)| (*kind, count));
    marks.chain(faults).any(|(name, count)| name == probe && *count > 0)
}

//! What is wrong with the cluster, and what the operator should do about it.

use common::internal::MemoryBudget;
use common::retention::CURSORS_MAX;
use status::{LaggingTable, LastError, Level, Problem, Retention, Status};

use super::{Overview, reaches_register, register_refusal};

/// The problem that makes a serving cluster read-only.
pub(super) const DISK_FULL: &str = "disk_full";
/// Problems in one status; the most severe are kept.
const PROBLEMS_MAX: usize = 100;
const BUDGET_WARNING_PERCENT: u64 = 80;
/// A log is short of space with less than this part of its size left.
const SHORT_SPACE_DIVISOR: u64 = 10;
const TABLE_LAG_MS_MIN: u64 = 3000;
/// A node has found its archive this long after its start.
const ARCHIVE_START_MS: u64 = 10_000;
/// A certificate is a problem from this long before it expires.
const CERTIFICATE_WARNING_SECONDS: i64 = 14 * DAY_SECONDS;
const DAY_SECONDS: i64 = 86_400;

/// The most severe first; within a level, causes come before their effects.
pub(super) fn find(cluster: &Overview) -> Vec<Problem> {
    let mut found = Problems { cluster, all: Vec::new() };
    found.check_minimum();
    found.check_required_nodes();
    found.check_register();
    found.check_serving();
    found.check_connectivity();
    found.check_links();
    found.check_replicas();
    cluster.live().for_each(|node| found.check_space(node));
    cluster.live().for_each(|node| found.check_node(node));
    found.check_archive();
    found.check_settings();
    found.check_feature_level();
    found.check_clocks();
    found.check_leader();
    found.check_cursors();
    found.check_kafka_state();
    found.check_configuration();
    found.all.sort_by_key(|problem| problem.level);
    found.all.truncate(PROBLEMS_MAX);
    found.all
}

pub(super) struct Problems<'a> {
    pub(super) cluster: &'a Overview,
    all: Vec<Problem>,
}

impl Problems<'_> {
    fn check_minimum(&mut self) {
        let own = &self.cluster.own;
        let Some(what) = &own.replica_shortage else { return };
        // With an empty register, the leader waits for all log servers as in a new cluster.
        let has_lost_register = own.plan.is_none()
            && own.recovery.as_ref().is_some_and(|leader| leader.generations == 0)
            && own.identity.as_ref().is_some_and(|identity| identity.cluster_id.is_some());
        if has_lost_register {
            let what = "the register is empty, although this cluster has served".to_owned();
            let action =
                "Check its URL. If it is lost, stop all nodes and run `millrace cluster recover`.";
            self.add(Level::Critical, "register_behind", what, action);
        } else {
            let action = "Start those nodes, or repair the network. One that runs may still be catching up. \
                If they are gone for good, lower the minimum with \
                `millrace cluster configure --min-replicas`.";
            self.add(Level::Critical, "not_enough_replicas", what.clone(), action);
        }
    }

    fn check_connectivity(&mut self) {
        let Some(connectivity) = &self.cluster.own.connectivity else { return };
        for (a, b) in &connectivity.broken_links {
            let what = format!("the link between {a} and {b} is broken");
            let action = "Both nodes run. Repair the network between them, in both directions.";
            self.add(Level::Warning, "link_broken", what, action);
        }
        for node in &connectivity.hung_disks {
            let what = format!("the disk of {node} is not completing writes");
            self.add(Level::Warning, "disk_hung", what, "Check its disk and its free space.");
        }
        for node in &connectivity.starved {
            let what = format!("{node} is often not scheduled, unlike its peers");
            self.add(
                Level::Warning,
                "cpu_starved",
                what,
                "Check the load and the CPU limits of its host.",
            );
        }
    }

    fn check_required_nodes(&mut self) {
        let cluster = self.cluster;
        if let Some(plan) = cluster.plan() {
            let down = cluster.down(&plan.log_servers);
            let missing = plan.missing_replicas(&down);
            if !down.is_empty() && missing >= plan.replication {
                let absent = plan.absent.iter().map(String::as_str);
                let names: Vec<_> = down.iter().copied().chain(absent).collect();
                let what = format!(
                    "too many log servers are missing for replication {}: {}",
                    plan.replication,
                    names.join(", ")
                );
                let action = format!(
                    "Start {}, or repair the network. If the data is lost for good, see \
                     `millrace cluster recover --help`.",
                    down.join(", ")
                );
                self.add(Level::Critical, "log_servers_missing", what, &action);
            }
        }
        if cluster.is_complete() && cluster.candidates().next().is_none() {
            let action =
                "Start a node that is in `leaders` of the cluster file, or has joined with it.";
            let what = "no leader candidate is reachable".to_owned();
            self.add(Level::Critical, "no_leader_candidate", what, action);
        }
    }

    fn check_register(&mut self) {
        for node in self.cluster.candidates() {
            if let Some(refusal) = register_refusal(node) {
                let what = format!("{} does not use the register: {refusal}", node.node);
                let action = "Stop no node until the register is this cluster's again.";
                self.add(Level::Warning, "register_refused", what, action);
            }
        }
        let behind =
            Vec::from_iter(self.cluster.with_old_register().map(|node| node.node.as_str()));
        if !behind.is_empty() {
            let what =
                format!("the register lacks the serving epoch, as read by {}", behind.join(", "));
            let action = "Stop no node. The leader repairs it within seconds; if this lasts, check that all \
                nodes use the same register, and that it accepts writes.";
            self.add(Level::Warning, "register_behind", what, action);
        }
        let cut_off: Vec<_> = self
            .cluster
            .candidates()
            .filter(|node| !reaches_register(node) && register_refusal(node).is_none())
            .collect();
        let Some(register) = cut_off.iter().find_map(|node| node.register.as_ref()) else { return };
        let names: Vec<&str> = cut_off.iter().map(|node| node.node.as_str()).collect();
        let error = reason(register.last_error.as_ref());
        let what = format!("{} cannot reach the register{error}", names.join(", "));
        let is_cause =
            !self.cluster.own.serving && cut_off.len() == self.cluster.candidates().count();
        let level = if is_cause { Level::Critical } else { Level::Warning };
        let action = "Check that the register accepts writes, the network to it and the credentials. Every \
                recovery needs it.";
        self.add(level, "register_unreachable", what, action);
    }

    fn check_serving(&mut self) {
        let own = &self.cluster.own;
        if own.serving {
            return;
        }
        let recovery = self.cluster.leader().filter(|(_, state)| state.phase != "serving");
        let (what, action) = match (own.not_serving_reason.as_deref(), recovery) {
            (Some("stopping"), _) => {
                (format!("{} is shutting down", own.node), "Ask another node.")
            }
            (_, Some((leader, state))) => (
                format!(
                    "{} is recovering the cluster: phase {}, waiting for {}",
                    leader.node, state.phase, state.waiting_for
                ),
                "If this lasts, restore what the recovery waits for.",
            ),
            (Some("no_epoch"), None) => (
                format!("{} knows of no serving epoch", own.node),
                "Start the other nodes. If they run, ask one of them: this node may be cut off.",
            ),
            _ => (
                format!("{} sees no commits", own.node),
                "Ask another node: this one may be cut off. Otherwise see `waiting_for` in \
                 `millrace status -o json`.",
            ),
        };
        self.add(Level::Critical, "not_serving", what, action);
    }

    fn check_links(&mut self) {
        let cluster = self.cluster;
        let down = cluster.expected_links().filter(|link| !link.is_up());
        let broken = cluster.own.connectivity.iter().flat_map(|of| &of.broken_links);
        let runs = |node: &String| broken.clone().any(|(a, b)| a == node || b == node);
        for link in down.filter(|link| !cluster.is_removed(&link.node) && !runs(&link.node)) {
            let (node, error) = (&link.node, reason(link.last_error.as_ref()));
            let what = format!("{node} at {} is unreachable{error}", link.address);
            let action = format!(
                "Start it or repair the network. If it is gone for good, run `millrace node remove {}`.",
                node.trim_start_matches('n')
            );
            self.add(Level::Warning, "node_down", what, &action);
        }
    }

    fn check_replicas(&mut self) {
        for node in self.cluster.plan().iter().flat_map(|plan| &plan.absent) {
            let action = if self.cluster.is_up(node) {
                "Wait while it catches up. If this lasts, check whether its disk is slow or full."
            } else {
                "Bring it back, or join a standby node to replace it."
            };
            let what = format!("log server {node} is absent: its streams have one replica less");
            self.add(Level::Warning, "log_server_absent", what, action);
        }
    }

    fn check_space(&mut self, summary: &Status) {
        let node = &summary.node;
        let action = "Trim streams, delete rows or tables, free disk space or raise --quota-bytes.";
        if summary.log.state == "full" {
            if self.cluster.plan().is_some_and(|plan| plan.log_servers.contains(node)) {
                let what = format!("the log of {node} is full, so writes are refused");
                self.add(Level::Critical, DISK_FULL, what, action);
            } else {
                let what = format!("the log of {node} is full");
                self.add(Level::Warning, "log_full", what, action);
            }
        } else if let Some(space) = &summary.space
            && space.free_bytes < space.used_bytes / SHORT_SPACE_DIVISOR
        {
            let what = format!("the log of {node} is over 90 % full");
            self.add(Level::Warning, "disk_short", what, action);
        }
        for table in summary.retention.iter().flat_map(|of| &of.full_tables) {
            let what = format!("table s{table} takes only deletes until its compaction has space");
            self.add(Level::Warning, "table_full", what, action);
        }
    }

    fn check_node(&mut self, summary: &Status) {
        let node = &summary.node;
        if let Some(memory) = &summary.memory
            && MemoryBudget::new(memory.budget_bytes).is_short(memory.resident_bytes)
        {
            let what = format!("{node} is near its memory budget of {} bytes", memory.budget_bytes);
            let action = "Slow pulls can fail. Give it more memory, or raise --memory-bytes.";
            self.add(Level::Warning, "memory_short", what, action);
        }
        for table in summary.lagging_tables.iter().filter(|of| of.lag_ms >= TABLE_LAG_MS_MIN) {
            let LaggingTable { stream, cause, lag_ms, rate_max } = table;
            let why = match &**cause {
                "rows" => format!("its rows are {lag_ms} ms behind"),
                _ => format!("it has waited {lag_ms} ms for its {cause}"),
            };
            let what = format!(
                "table s{stream} is throttled to {rate_max} bytes a second: on {node}, {why}"
            );
            let action = "Its writers wait, and its reads may. `millrace stream list` has its name. Write it \
                more slowly, or give that node more CPU or a faster disk.";
            self.add(Level::Warning, "table_lagging", what, action);
        }
        if summary.log.damage.damaged > 0 {
            let what = format!("corrupt blocks on {node}: {}", summary.log.damage.damaged);
            let action = "They are repaired from a replica if there is one. See `log.damage` in that \
                node's status, and check its disk.";
            self.add(Level::Warning, "corrupt_blocks", what, action);
        }
        if !summary.reload.errors.is_empty() {
            let what = format!("{node} refused changed files at its last reload");
            let action = "Fix the files in `reload.errors` of its status.";
            self.add(Level::Warning, "reload_failed", what, action);
        }
        for certificate in &summary.certificates {
            let when = match certificate.expires_in_seconds {
                ..=0 => "has expired".to_owned(),
                left @ 1..DAY_SECONDS => format!("expires in {} h", left / 3600),
                left @ DAY_SECONDS..CERTIFICATE_WARNING_SECONDS => {
                    format!("expires in {} d", left / DAY_SECONDS)
                }
                _ => continue,
            };
            let what = format!("certificate {:?} of {node} {when}", certificate.name);
            let action = match certificate.name.starts_with("register_") {
                true => "Replace its files and restart the node.",
                false => "Replace its files on the node.",
            };
            self.add(Level::Warning, "certificate_expiring", what, action);
        }
    }

    fn check_archive(&mut self) {
        let is_used =
            self.cluster.live().any(|of| of.archive.enabled || of.archive.evicted_bytes > 0);
        for Status { node, archive, .. } in self.cluster.live() {
            if let Some(error) = &archive.error {
                let action = "Follow the message, or restore the access to the bucket. Meanwhile the disks \
                    fill up, and reads of evicted records may wait or fail.";
                self.add(Level::Warning, "archive_failing", format!("{node}: {error}"), action);
            } else if is_used && !archive.enabled {
                let action = "Give every node the same --archive. Until then no node frees archived records.";
                self.add(
                    Level::Warning,
                    "archive_unset",
                    format!("{node} runs without the archive"),
                    action,
                );
            }
        }
        if let Some(damage) = self.cluster.live().find_map(|node| node.archive.damage.clone()) {
            let action = "It is uploaded again if a disk still has its records. Otherwise put a copy back, \
                or trim those records. `millrace backup verify` lists all such objects.";
            self.add(Level::Warning, "archive_damaged", damage, action);
        }
        let settled = |node: &&Status| {
            node.archive.enabled && node.archive.error.is_none() && node.up_ms > ARCHIVE_START_MS
        };
        if let Some(first) =
            self.cluster.live().filter(settled).find(|node| node.archive.id.is_some())
            && let Some(other) =
                self.cluster.live().filter(settled).find(|node| node.archive.id != first.archive.id)
        {
            let what = format!("{} does not see the archive that {} sees", other.node, first.node);
            let action = "Give every node the same release and --archive, and mount a directory on all of \
                them. Until then no node frees archived records.";
            self.add(Level::Warning, "archive_mismatch", what, action);
        }
        if let Some(hold) = self.cluster.live().find_map(|of| of.archive.holds.first()) {
            let what = format!(
                "a restore or another cluster holds the archive, so nothing is deleted there: {hold}"
            );
            let action = "Let it finish copying. If it was abandoned, delete that object.";
            self.add(Level::Warning, "archive_held", what, action);
        }
        let lagging = self.cluster.live().filter(|of| of.archive.is_lagging);
        if let Some(Status { node, archive, .. }) = lagging.max_by_key(|of| of.archive.lag_ms) {
            let what =
                format!("the archive is {} s behind, as {node} sees it", archive.lag_ms / 1000);
            let action =
                "See `archive` in the status of the archiver's node. The disks fill up meanwhile.";
            self.add(Level::Warning, "archive_lagging", what, action);
        }
    }

    fn check_leader(&mut self) {
        let Some((_, state)) = self.cluster.leader() else { return };
        for what in &state.members.seats_waiting {
            let action =
                "Wait for the copy. If no live standby has room, add one with `serve --join`.";
            self.add(Level::Warning, "replacement_pending", what.clone(), action);
        }
        for node in &state.slow_log_servers {
            let what = format!("the disk of {node} is much slower than those of its peers");
            let action =
                "Check or replace its disk. If it is slower by design, raise slow_flush_ms.";
            self.add(Level::Warning, "disk_slow", what, action);
        }
        for what in &state.warnings {
            let action = "`millrace cluster configure` shows the configuration in force.";
            self.add(Level::Warning, "setting_not_in_force", what.clone(), action);
        }
        if let Some(change) = &state.change {
            let what = format!("a reconfiguration is in progress: {}", change.progress);
            let action = "Wait, or abandon it with `millrace cluster configure --cancel`.";
            self.add(Level::Notice, "reconfiguring", what, action);
        }
    }

    fn check_cursors(&mut self) {
        let passes = Vec::from_iter(self.cluster.live().filter_map(|node| node.retention.as_ref()));
        let highest = |count: fn(&Retention) -> u64| passes.iter().map(|of| count(of)).max();
        if passes.iter().any(|of| of.paused) {
            let what =
                "a salvage or restore may have lost settings or records, so retention is paused";
            let action = "Follow `millrace cluster resume-retention --help`.";
            self.add(Level::Warning, "retention_paused", what.to_owned(), action);
        }
        if let Some(count @ 1..) = highest(|of| of.overdue_cursors) {
            let what = format!("cursors that retain data after their lease expired: {count}");
            let action = "Restart their consumers or drop them; see `millrace cursor list`.";
            self.add(Level::Warning, "cursors_overdue", what, action);
        }
        if let Some(count @ 1..) = highest(|of| of.abandoned_consumers) {
            let what = format!(
                "consumers that retain old records and have stopped checkpointing: {count}"
            );
            let action = "Restart them or drop their cursors; see `retention.abandoned` in `status -o json`.";
            self.add(Level::Warning, "consumers_abandoned", what, action);
        }
        if let Some((first, count)) =
            passes.iter().find_map(|of| Some((of.lagging_first.as_ref()?, of.lagging_consumers)))
        {
            let what =
                format!("consumers whose cursors hold much space: {count}, such as {first:?}");
            let action =
                "Let them catch up, or unsubscribe; see `retention.lagging` in `status -o json`.";
            self.add(Level::Warning, "consumers_lagging", what, action);
        }
        if let Some(percent @ BUDGET_WARNING_PERCENT..) =
            highest(|of| of.cursors * 100 / (CURSORS_MAX as u64 / 2))
        {
            let what = format!(
                "cursors use {percent} % of one principal's budget; at 100 %, new ones may be refused"
            );
            let action = "Drop unused cursors, or delete streams; see `millrace cursor list`.";
            self.add(Level::Warning, "cursors_budget", what, action);
        }
    }

    fn check_kafka_state(&mut self) {
        let gateways = self.cluster.live().filter_map(|node| node.kafka.as_ref());
        let fullest = gateways.map(|of| (of.budget_used_percent, &of.fullest_budget)).max();
        if let Some((percent @ BUDGET_WARNING_PERCENT.., budget)) = fullest {
            let what = format!(
                "Kafka {budget} use {percent} % of their budget; at 100 %, new ones are refused"
            );
            let action = "Delete unused groups and topics, and stop the clients that keep making new \
                group ids or transactional ids. Idle producers and transactional ids only expire.";
            self.add(Level::Warning, "kafka_state_large", what, action);
        }
    }

    /// Explains why a cluster without other problems tolerates no failure.
    fn check_configuration(&mut self) {
        let cluster = self.cluster;
        if cluster.plan().is_some_and(|plan| plan.replication == 1) {
            let action = "To survive the loss of a disk, use a cluster with replication 2 or more; see \
                `millrace cluster --help`.";
            self.add(
                Level::Notice,
                "single_replica",
                "each stream has one replica".to_owned(),
                action,
            );
        }
        if let Some(plan) =
            cluster.plan().filter(|of| of.replication >= 3 && of.min_replicas.is_none())
        {
            let what =
                "min_replicas is not set, so a cut-off node can acknowledge commits on one disk";
            let action = format!(
                "Once all nodes are upgraded, run `millrace cluster configure --min-replicas {}`.",
                plan.replication / 2 + 1
            );
            self.add(Level::Notice, "min_replicas_unset", what.to_owned(), &action);
        }
        let links = cluster.own.links();
        let are_all_up = cluster.expected_links().all(|link| link.is_up()) && cluster.is_complete();
        if !links.is_empty() && are_all_up && cluster.candidates().count() == 1 {
            let action = "For failover, list several nodes in `leaders` of the cluster configuration, and \
                give joined nodes --cluster.";
            // It is a choice of the operator, unless candidates were removed.
            let has_removed = cluster.members().is_some_and(|members| !members.removed.is_empty());
            self.add(
                if has_removed { Level::Warning } else { Level::Notice },
                "single_candidate",
                "only one node can lead".to_owned(),
                action,
            );
        }
    }

    pub(super) fn add(&mut self, level: Level, code: &'static str, what: String, action: &str) {
        self.all.push(Problem { level, code: code.to_owned(), what, action: action.to_owned() });
    }
}

fn reason(error: Option<&LastError>) -> String {
    error.map(|error| format!(" ({}: {})", error.code, error.what)).unwrap_or_default()
}

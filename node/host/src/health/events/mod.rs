//! Membership and recovery events, found by comparing each [`Overview`] with the one before.

mod throttle;

use std::collections::BTreeMap;

use cli_support::escape;
use node::internal::POLICY_DIFFERS;
use status::{Health, Link, Members, Plan, Verdict};

use self::throttle::Throttle;
use super::Overview;

/// A verdict or an unfinished recovery is logged once it has lasted this long.
const SETTLE_MS: u64 = 2_000;
/// Between reminders of a recovery that does not finish.
const REMINDER_MS: u64 = 60_000;

/// One line of the log. Fields that are `None` are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Event {
    pub(super) name: &'static str,
    is_loss: bool,
    message: String,
    pub(super) node: Option<String>,
    epoch: Option<u64>,
    cause: Option<String>,
    took_ms: Option<u64>,
    attempts: Option<u64>,
    verdict: Option<&'static str>,
    /// Earlier events of the same subject that were not logged.
    pub(super) suppressed: Option<u64>,
}

impl Event {
    pub(crate) fn log(&self) {
        // Messages quote peers and the register.
        let message = escape::bytes(self.message.as_bytes());
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    target: "millrace::events",
                    event = self.name,
                    node = self.node.as_deref(),
                    epoch = self.epoch,
                    cause = self.cause.as_deref(),
                    took_ms = self.took_ms,
                    attempts = self.attempts,
                    verdict = self.verdict,
                    suppressed = self.suppressed,
                    "{message}"
                )
            };
        }
        if self.is_loss { log!(warn) } else { log!(info) }
    }

    fn new(name: &'static str, message: String) -> Self {
        Self { name, message, ..Self::default() }
    }

    /// The message is the node's name followed by `predicate`.
    fn about(name: &'static str, node: &str, predicate: &str) -> Self {
        Self { node: Some(node.to_owned()), ..Self::new(name, format!("{node} {predicate}")) }
    }

    fn loss(self) -> Self {
        Self { is_loss: true, ..self }
    }
}

/// What has been logged so far.
#[derive(Debug, Default)]
pub(crate) struct Events {
    throttle: Throttle,
    /// Of each node that was ever linked.
    links: BTreeMap<String, Link>,
    plan: Option<Plan>,
    /// With the epoch of the leader that reported them.
    members: Option<(u64, Members)>,
    recovered_epoch: u64,
    reminded_at_ms: Option<u64>,
    policy_difference: Option<String>,
    verdict: Verdict,
    verdict_differs_since_ms: Option<u64>,
}

impl Events {
    /// The events that are due to be logged.
    pub(crate) fn observe(&mut self, cluster: &Overview, health: &Health) -> Vec<Event> {
        self.throttle.advance(cluster.own.up_ms);
        self.observe_links(cluster);
        self.observe_recoveries(cluster);
        self.observe_members(cluster);
        self.observe_plan(cluster);
        self.observe_policies(health);
        self.observe_verdict(cluster.own.up_ms, health);
        self.throttle.take_due()
    }

    fn observe_links(&mut self, cluster: &Overview) {
        for link in cluster.own.links().iter().filter(|link| link.incarnation.is_some()) {
            let node = &link.node;
            let before = self.links.insert(node.clone(), link.clone());
            let was_up = before.as_ref().is_none_or(Link::is_up);
            // The link may have broken and come back between two observations.
            let has_broken = before.as_ref().is_some_and(|before| {
                (before.breaks, before.incarnation) != (link.breaks, link.incarnation)
            });
            if was_up && link.stop_reason.as_deref() == Some("stopped") {
                self.throttle.push("link", Event::about("node_stopped", node, "has stopped"));
            } else if was_up && (has_broken || !link.is_up()) {
                let error = link.last_error.as_ref();
                let why = error.map(|error| format!(": {}", error.what)).unwrap_or_default();
                let lost = Event {
                    is_loss: !cluster.is_removed(node),
                    cause: error.map(|error| error.code.clone()),
                    ..Event::about("node_lost", node, &format!("is unreachable{why}"))
                };
                self.throttle.push("link", lost);
            }
            if link.is_up() && (has_broken || !was_up) {
                let is_same = before.is_some_and(|before| before.incarnation == link.incarnation);
                let cause = if is_same { "reconnected" } else { "restarted" };
                let back = Event::about("node_back", node, "is back");
                self.throttle.push("link", Event { cause: Some(cause.to_owned()), ..back });
            }
        }
    }

    fn observe_policies(&mut self, health: &Health) {
        let problem = health.problems.iter().find(|problem| problem.code == POLICY_DIFFERS);
        let difference = problem.map(|problem| problem.what.clone());
        if let Some(what) = difference.clone().filter(|_| difference != self.policy_difference) {
            self.throttle.push("policy", Event::new(POLICY_DIFFERS, what).loss());
        }
        self.policy_difference = difference;
    }

    /// Only the node that leads a recovery logs it.
    fn observe_recoveries(&mut self, cluster: &Overview) {
        let Some(state) = &cluster.own.recovery else { return };
        for recovery in &state.recoveries {
            let (epoch, cause) = (recovery.epoch, &recovery.cause);
            let Some(took_ms) = recovery.took_ms.filter(|_| epoch > self.recovered_epoch) else {
                continue;
            };
            (self.recovered_epoch, self.reminded_at_ms) = (epoch, None);
            let event = Event {
                epoch: Some(epoch),
                cause: Some(cause.clone()),
                took_ms: Some(took_ms),
                attempts: Some(recovery.attempts),
                ..Event::new("recovery_finished", format!("epoch {epoch} is serving"))
            };
            self.throttle.push("recovery", event);
        }
        let now_ms = cluster.own.up_ms;
        let is_due = self.reminded_at_ms.is_none_or(|at_ms| now_ms >= at_ms + REMINDER_MS);
        if let Some(recovery) = state.recoveries.last()
            && recovery.took_ms.is_none()
            && recovery.ago_ms >= SETTLE_MS
            && state.is_leading()
            && is_due
        {
            self.reminded_at_ms = Some(now_ms);
            let message =
                format!("recovery is in {}, waiting for {}", state.phase, state.waiting_for);
            let event = Event {
                epoch: Some(recovery.epoch),
                cause: Some(recovery.cause.clone()),
                took_ms: Some(recovery.ago_ms),
                attempts: Some(recovery.attempts),
                ..Event::new("recovery_waiting", message).loss()
            };
            self.throttle.push("recovery", event);
        }
    }

    fn observe_members(&mut self, cluster: &Overview) {
        let Some((_, state)) = cluster.leader().filter(|(_, state)| state.phase == "serving")
        else {
            return;
        };
        if self.members.as_ref().is_some_and(|(epoch, _)| *epoch >= state.epoch) {
            return;
        }
        let now = &state.members;
        let Some((_, before)) = self.members.replace((state.epoch, now.clone())) else { return };
        let joined =
            |of: &Members| of.joined.iter().map(|one| one.node.clone()).collect::<Vec<_>>();
        let restored = without(&without(&before.drained, &now.drained), &now.removed);
        for (name, predicate, nodes) in [
            ("node_joined", "has joined", without(&joined(now), &joined(&before))),
            ("node_drained", "is drained", without(&now.drained, &before.drained)),
            ("node_restored", "is restored", restored),
            ("node_removed", "is removed", without(&now.removed, &before.removed)),
        ] {
            for node in nodes {
                let event = Event::about(name, &node, predicate);
                self.throttle.push("member", Event { epoch: Some(state.epoch), ..event });
            }
        }
    }

    fn observe_plan(&mut self, cluster: &Overview) {
        let own = &cluster.own;
        // Until its epoch serves, a plan may still be given up.
        let Some(now) = own.plan.as_ref().filter(|_| own.serving) else { return };
        let first = || Plan { log_servers: now.slots().cloned().collect(), ..Plan::default() };
        let before = self.plan.replace(now.clone()).unwrap_or_else(first);
        let mut push =
            |subject, event| self.throttle.push(subject, Event { epoch: own.epoch, ..event });
        if now.leader != before.leader && own.cluster.is_some() {
            push("leader", Event::about("leader_changed", &now.leader, "is the leader"));
        }
        for node in without(&now.absent, &before.absent) {
            let predicate = "is absent from the log: its streams have one replica less";
            push("log", Event::about("log_server_absent", &node, predicate).loss());
        }
        for node in without(&now.log_servers, &before.log_servers) {
            let (name, predicate) = match before.absent.contains(&node) {
                true => ("log_server_returned", "has caught up and serves the log again"),
                false => ("log_server_added", "is now a log server"),
            };
            push("log", Event::about(name, &node, predicate));
        }
        for node in before.slots().filter(|node| !now.slots().any(|other| other == *node)) {
            push("log", Event::about("log_server_removed", node, "is no longer a log server"));
        }
        if before.replication != 0 && before.replication != now.replication {
            let message =
                format!("replication changed from {} to {}", before.replication, now.replication);
            push("replication", Event::new("replication_changed", message));
        }
    }

    fn observe_verdict(&mut self, now_ms: u64, health: &Health) {
        if health.verdict == self.verdict {
            self.verdict_differs_since_ms = None;
            return;
        }
        if now_ms < *self.verdict_differs_since_ms.get_or_insert(now_ms) + SETTLE_MS {
            return;
        }
        (self.verdict, self.verdict_differs_since_ms) = (health.verdict, None);
        let is_loss = health.verdict != Verdict::Healthy;
        let problem = health.problems.first().filter(|_| is_loss);
        let what = problem.map_or(&health.summary, |problem| &problem.what);
        let event = Event {
            is_loss,
            verdict: Some(health.verdict.name()),
            cause: problem.map(|problem| problem.code.clone()),
            ..Event::new("health_changed", format!("{}: {what}", health.verdict.name()))
        };
        self.throttle.push("health", event);
    }
}

fn without(these: &[String], those: &[String]) -> Vec<String> {
    these.iter().filter(|node| !those.contains(node)).cloned().collect()
}

//! A node's status as metrics: the tables of [`table`] say which field is which metric.
//!
//! Each scrape starts from an empty recorder, so a series ends when its subject leaves the status.

use std::collections::BTreeMap;

use ::metrics::{Key, KeyName, Label, Level, Metadata, Recorder, SharedString};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use status::{Health, Recovery, Status, Verdict};

use super::histograms;
use super::table::Kind::{Counter, Gauge, Microseconds, Milliseconds, Seconds};
use super::table::{self, LEADER, LOG_SERVER, Metric, NODE, Row};

const RECOVERIES: &str = "millrace_leader_recoveries_total";
const TOOK: &str = "millrace_leader_last_recovery_seconds";
const PHASES: &str = "millrace_leader_last_recovery_phase_seconds";
const BUILD: &str = "millrace_build_info";
const HEALTH: &str = "millrace_cluster_health";
const PROBLEM: &str = "millrace_cluster_problem";
const TOLERATED: &str = "millrace_cluster_failures_tolerated";

const METADATA: Metadata<'static> =
    Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// What must be remembered between scrapes: the status keeps only the last recoveries.
#[derive(Default)]
pub(super) struct Metrics {
    /// By cause.
    recoveries: BTreeMap<String, u64>,
    /// The epoch of the newest recovery that was counted.
    counted_epoch: u64,
}

impl Metrics {
    /// The status in Prometheus' text format.
    pub(super) fn render(&mut self, status: &Status) -> String {
        let scrape = Scrape::new();
        scrape.gauge(BUILD, vec![Label::new("version", env!("CARGO_PKG_VERSION"))], 1.0);
        scrape.take_all(NODE, status, &[]);
        scrape.take_lists(status);
        status.health.iter().for_each(|health| scrape.take_health(health));
        if status.plan.as_ref().is_none_or(|plan| plan.slots().any(|node| *node == status.node)) {
            scrape.take_all(LOG_SERVER, status, &[]);
        }
        let recoveries = status.recovery.iter().flat_map(|state| &state.recoveries);
        let finished: Vec<_> = recoveries.filter(|recovery| recovery.took_ms.is_some()).collect();
        if status.recovery.as_ref().is_some_and(|state| state.is_leading()) {
            scrape.take_all(LEADER, status, &[]);
            finished.last().into_iter().for_each(|last| scrape.take_last_recovery(last));
        }
        self.count_recoveries(&finished);
        for (cause, count) in &self.recoveries {
            scrape.counter(RECOVERIES, vec![Label::new("cause", cause.clone())], *count);
        }
        scrape.recorder.handle().render() + &histograms::render(&status.proxies)
    }

    fn count_recoveries(&mut self, finished: &[&Recovery]) {
        for recovery in finished {
            if recovery.epoch > self.counted_epoch {
                self.counted_epoch = recovery.epoch;
                *self.recoveries.entry(recovery.cause.clone()).or_default() += 1;
            }
        }
    }
}

/// The series of one scrape.
struct Scrape {
    recorder: PrometheusRecorder,
}

impl Scrape {
    fn new() -> Self {
        let recorder = PrometheusBuilder::new().build_recorder();
        let others = [
            (BUILD, "The version, as a label"),
            (RECOVERIES, "Recoveries that this node led, by cause"),
            (TOOK, "How long the last recovery took until clients were served"),
            (PHASES, "How long each phase of the last recovery took"),
            (HEALTH, "1 for this node's verdict on the cluster, 0 for the other verdicts"),
            (PROBLEM, "1 for the code of each warning or critical problem that this node sees"),
            (TOLERATED, "How many more failures of this kind leave the cluster serving"),
        ];
        for (name, help) in rows().map(|row| (row.name, row.help)).chain(others) {
            let (key, help) = (KeyName::from(name), SharedString::from(help));
            if name.ends_with("_total") {
                recorder.describe_counter(key, None, help);
            } else {
                recorder.describe_gauge(key, None, help);
            }
        }
        Self { recorder }
    }

    fn take_lists(&self, status: &Status) {
        // The exporter takes a backslash for the start of an escape.
        let label =
            |name: &'static str, value: &str| [Label::new(name, value.replace('\\', "\\\\"))];
        for usage in status.permissions.iter().flatten().flat_map(|policy| &policy.usage) {
            self.take_all(table::PRINCIPAL, usage, &label("principal", &usage.principal));
        }
        for calls in status.api.iter().flat_map(|api| &api.calls) {
            let labels = [label("call", &calls.call), label("code", &calls.code)].concat();
            self.take_all(table::API, calls, &labels);
        }
        for certificate in &status.certificates {
            self.take_all(table::CERTIFICATE, certificate, &label("name", &certificate.name));
        }
        for proxy in &status.proxies {
            self.take_all(table::PROXY, proxy, &label("index", &proxy.index.to_string()));
        }
        for resolver in &status.resolvers {
            self.take_all(table::RESOLVER, resolver, &label("index", &resolver.index.to_string()));
        }
        for group in status.kafka.iter().flat_map(|kafka| &kafka.groups) {
            self.take_all(table::GROUP, group, &label("group", &group.group));
        }
        for member in status.health.iter().flat_map(|health| &health.nodes) {
            self.take_all(table::MEMBER, member, &label("node", &member.node));
        }
        for link in status.links() {
            self.take_all(table::LINK, link, &label("node", &link.node));
        }
    }

    fn take_health(&self, health: &Health) {
        for verdict in Verdict::ALL {
            let is_so = f64::from(health.verdict == verdict);
            self.gauge(HEALTH, vec![Label::new("verdict", verdict.name())], is_so);
        }
        for problem in
            health.problems.iter().filter(|problem| problem.level <= status::Level::Warning)
        {
            self.gauge(PROBLEM, vec![Label::new("code", problem.code.clone())], 1.0);
        }
        for (kind, count) in [
            ("leader_candidates", health.tolerates.leader_candidates),
            ("log_servers", health.tolerates.log_servers),
            ("nodes", health.tolerates.nodes),
            ("register", health.tolerates.register),
        ] {
            self.gauge(TOLERATED, vec![Label::new("kind", kind)], count as f64);
        }
    }

    fn take_last_recovery(&self, recovery: &Recovery) {
        let seconds = |ms: u64| ms as f64 / 1000.0;
        self.gauge(TOOK, Vec::new(), recovery.took_ms.map_or(0.0, seconds));
        for (phase, ms) in &recovery.phases_ms {
            self.gauge(PHASES, vec![Label::new("phase", phase.clone())], seconds(*ms));
        }
    }

    fn take_all<T>(&self, rows: &[Row<T>], from: &T, labels: &[Label]) {
        for row in rows {
            self.take(&row.metric, (row.read)(from), labels);
        }
    }

    fn take(&self, metric: &Metric, value: Option<i128>, labels: &[Label]) {
        let Some(value) = value else { return };
        let divisor = match metric.kind {
            Counter => return self.counter(metric.name, labels.to_vec(), value as u64),
            Gauge | Seconds => 1.0,
            Milliseconds => 1000.0,
            Microseconds => 1_000_000.0,
        };
        self.gauge(metric.name, labels.to_vec(), value as f64 / divisor);
    }

    fn gauge(&self, name: &'static str, labels: Vec<Label>, value: f64) {
        self.recorder.register_gauge(&Key::from_parts(name, labels), &METADATA).set(value);
    }

    fn counter(&self, name: &'static str, labels: Vec<Label>, value: u64) {
        self.recorder.register_counter(&Key::from_parts(name, labels), &METADATA).absolute(value);
    }
}

fn rows() -> impl Iterator<Item = &'static Metric> {
    fn metrics<T>(rows: &[Row<T>]) -> Vec<&Metric> {
        rows.iter().map(|row| &row.metric).collect()
    }
    let tables = [
        metrics(NODE),
        metrics(LEADER),
        metrics(LOG_SERVER),
        metrics(table::PRINCIPAL),
        metrics(table::API),
        metrics(table::CERTIFICATE),
        metrics(table::PROXY),
        metrics(table::RESOLVER),
        metrics(table::GROUP),
        metrics(table::MEMBER),
        metrics(table::LINK),
    ];
    tables.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(json: &serde_json::Value) -> Status {
        Status::parse(&json.to_string()).unwrap()
    }

    #[test]
    fn fields_become_metrics_and_a_recovery_counts_once() {
        let mut metrics = Metrics::default();
        let recovery = |epoch: u64| {
            json!({"epoch": epoch, "cause": "node_silent", "took_ms": 250,
                "phases_ms": {"recruiting": 62}})
        };
        let status = json!({
            "up_ms": 1500, "serving": true,
            "counters": {"commits": 7},
            "log": {"state": "open", "waiting_for": ["a flush"]},
            "proxies": [{"index": 0, "clients": 3}, {"index": 1, "clients": 4}],
            "cluster": {"nodes": [{"node": "n2", "state": "up", "breaks": 1}]},
            "recovery": {"recoveries": [recovery(4), recovery(5)]},
        });
        metrics.render(&parse(&status));
        let text = metrics.render(&parse(&status));
        for line in [
            "millrace_node_up_seconds 1.5",
            "millrace_node_serving 1",
            "millrace_commits_total 7",
            "millrace_logserver_full 0",
            "millrace_logserver_waits 1",
            "millrace_proxy_clients{index=\"1\"} 4",
            "millrace_link_up{node=\"n2\"} 1",
            "millrace_leader_recoveries_total{cause=\"node_silent\"} 2",
            "millrace_leader_last_recovery_phase_seconds{phase=\"recruiting\"} 0.062",
            "# TYPE millrace_commits_total counter",
            "# HELP millrace_commits_total Commits acknowledged",
        ] {
            assert!(text.lines().any(|other| other == line), "no {line:?} in\n{text}");
        }
    }

    #[test]
    fn a_group_is_reported_with_an_escaped_name_until_it_is_gone() {
        let mut metrics = Metrics::default();
        let text =
            metrics.render(&parse(&json!({"kafka": {"groups": [{"group": "a\\\"\n", "lag": 3}]}})));
        assert!(text.contains(r#"millrace_kafka_group_lag{group="a\\\"\n"} 3"#), "{text}");
        assert!(!metrics.render(&parse(&json!({}))).contains("group_lag"));
    }

    #[test]
    fn names_tell_their_unit() {
        for row in rows() {
            assert_eq!(row.name.ends_with("_total"), row.kind == Counter, "{}", row.name);
            let is_time = matches!(row.kind, Milliseconds | Microseconds | Seconds);
            assert_eq!(row.name.ends_with("_seconds"), is_time, "{}", row.name);
        }
        let names: std::collections::BTreeSet<_> = rows().map(|row| row.name).collect();
        assert_eq!(names.len(), rows().count(), "each name once");
    }
}

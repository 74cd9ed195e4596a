//! A node's status as metrics: the tables of [`table`](super::table) say which field is which metric.
//!
//! ```text
//!  status: {"disk": {"flushes": 11}, "proxies": [{"index": 0, "clients": 6}], ...}
//!  TABLE:   /disk/flushes -> millrace_disk_flushes_total     a counter that is set to what the node counted
//!           /proxies      -> millrace_proxy_clients{index="0"}                    a gauge for each of a list
//! ```
//!
//! Each scrape starts from an empty recorder, so a series ends when its subject leaves the status.

use std::collections::BTreeMap;

use ::metrics::{Key, KeyName, Label, Level, Metadata, Recorder, SharedString};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use serde_json::Value;

use super::histograms;
use super::table::Kind::{Counter, Gauge, Is, Length, Microseconds, Milliseconds, True};
use super::table::{LEADER, LISTS, LOG_SERVER, List, NODE, Row};
use crate::health::Verdict;

const RECOVERIES: &str = "millrace_leader_recoveries_total";
const TOOK: &str = "millrace_leader_last_recovery_seconds";
const PHASES: &str = "millrace_leader_last_recovery_phase_seconds";
const BUILD: &str = "millrace_build_info";
const HEALTH: &str = "millrace_cluster_health";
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
    pub(super) fn render(&mut self, status: &Value) -> String {
        let scrape = Scrape::new();
        scrape.gauge(BUILD, vec![Label::new("version", env!("CARGO_PKG_VERSION"))], 1.0);
        scrape.take_all(NODE, status, &[]);
        scrape.take_lists(status);
        scrape.take_health(&status["health"]);
        let has_slot = |list: &str| items(&status["plan"][list]).contains(&status["node"]);
        if status["plan"].is_null() || has_slot("log_servers") || has_slot("absent") {
            scrape.take_all(LOG_SERVER, status, &[]);
        }
        let recoveries = items(&status["recovery"]["recoveries"]).iter();
        let finished: Vec<_> = recoveries.filter(|one| !one["took_ms"].is_null()).collect();
        if !matches!(status["recovery"]["phase"].as_str(), Some("following" | "idle")) {
            scrape.take_all(LEADER, status, &[]);
            finished.last().into_iter().for_each(|last| scrape.take_last_recovery(last));
        }
        self.count_recoveries(&finished);
        for (cause, count) in &self.recoveries {
            scrape.counter(RECOVERIES, vec![Label::new("cause", cause.clone())], *count);
        }
        scrape.recorder.handle().render() + &histograms::render(items(&status["proxies"]))
    }

    fn count_recoveries(&mut self, finished: &[&Value]) {
        for recovery in finished {
            if let (Some(epoch), Some(cause)) =
                (recovery["epoch"].as_u64(), recovery["cause"].as_str())
                && epoch > self.counted_epoch
            {
                self.counted_epoch = epoch;
                *self.recoveries.entry(cause.to_owned()).or_default() += 1;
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

    fn take_lists(&self, status: &Value) {
        for List { list, label, by, rows } in LISTS {
            for object in status.pointer(list).map(items).unwrap_or_default() {
                let Some(value) = object.pointer(by) else { continue };
                // The exporter takes a backslash for the start of an escape.
                let escaped = |text: &str| text.replace('\\', "\\\\");
                let value = value.as_str().map_or_else(|| value.to_string(), escaped);
                self.take_all(rows, object, &[Label::new(*label, value)]);
            }
        }
    }

    fn take_health(&self, health: &Value) {
        let Some(tolerates) = health["tolerates"].as_object() else { return };
        for verdict in Verdict::ALL.map(Verdict::name) {
            let is_so = f64::from(u8::from(health["verdict"] == verdict));
            self.gauge(HEALTH, vec![Label::new("verdict", verdict)], is_so);
        }
        for (kind, count) in tolerates {
            let labels = vec![Label::new("kind", kind.clone())];
            self.gauge(TOLERATED, labels, count.as_f64().unwrap_or(0.0));
        }
    }

    fn take_last_recovery(&self, recovery: &Value) {
        let seconds = |ms: &Value| ms.as_f64().unwrap_or(0.0) / 1000.0;
        self.gauge(TOOK, Vec::new(), seconds(&recovery["took_ms"]));
        for (phase, ms) in recovery["phases_ms"].as_object().into_iter().flatten() {
            self.gauge(PHASES, vec![Label::new("phase", phase.clone())], seconds(ms));
        }
    }

    fn take_all(&self, rows: &[Row], of: &Value, labels: &[Label]) {
        rows.iter().for_each(|row| self.take(row, of, labels));
    }

    fn take(&self, row: &Row, of: &Value, labels: &[Label]) {
        let Some(value) = of.pointer(row.field) else { return };
        let number = match row.kind {
            True => value.as_bool().map(|is_so| f64::from(u8::from(is_so))),
            Is(text) => value.as_str().map(|value| f64::from(u8::from(value == text))),
            Length => value.as_array().map(|list| list.len() as f64),
            Milliseconds => value.as_f64().map(|ms| ms / 1000.0),
            Microseconds => value.as_f64().map(|us| us / 1_000_000.0),
            Gauge => value.as_f64(),
            Counter => {
                if let Some(count) = value.as_u64() {
                    self.counter(row.name, labels.to_vec(), count);
                }
                return;
            }
        };
        if let Some(number) = number {
            self.gauge(row.name, labels.to_vec(), number);
        }
    }

    fn gauge(&self, name: &'static str, labels: Vec<Label>, value: f64) {
        self.recorder.register_gauge(&Key::from_parts(name, labels), &METADATA).set(value);
    }

    fn counter(&self, name: &'static str, labels: Vec<Label>, value: u64) {
        self.recorder.register_counter(&Key::from_parts(name, labels), &METADATA).absolute(value);
    }
}

fn rows() -> impl Iterator<Item = &'static Row> {
    let lists = LISTS.iter().flat_map(|list| list.rows);
    NODE.iter().chain(LEADER).chain(LOG_SERVER).chain(lists)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        metrics.render(&status);
        let text = metrics.render(&status);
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
        let text = metrics.render(&json!({"kafka": {"groups": [{"group": "a\\\"\n", "lag": 3}]}}));
        assert!(text.contains(r#"millrace_kafka_group_lag{group="a\\\"\n"} 3"#), "{text}");
        assert!(!metrics.render(&json!({})).contains("group_lag"));
    }

    #[test]
    fn names_tell_their_unit() {
        for row in rows() {
            assert_eq!(row.name.ends_with("_total"), row.kind == Counter, "{}", row.name);
            let is_time =
                matches!(row.kind, Milliseconds | Microseconds) || row.field.ends_with("_seconds");
            assert_eq!(row.name.ends_with("_seconds"), is_time, "{}", row.name);
        }
        let names: std::collections::BTreeSet<_> = rows().map(|row| row.name).collect();
        assert_eq!(names.len(), rows().count(), "each name once");
    }
}

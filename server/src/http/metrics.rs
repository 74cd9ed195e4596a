//! A node's status as metrics: the tables of [`table`](super::table) say which field is which metric.
//!
//! ```text
//!  status: {"disk": {"flushes": 11}, "proxies": [{"index": 0, "clients": 6}], ...}
//!  TABLE:   /disk/flushes -> millrace_disk_flushes_total     a counter that is set to what the node counted
//!           /proxies      -> millrace_proxy_clients{index="0"}                    a gauge for each of a list
//! ```

use ::metrics::{Key, KeyName, Label, Level, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use serde_json::Value;

use super::table::Kind::{Counter, Gauge, Is, Length, Microseconds, Milliseconds, True};
use super::table::{GROUP, LISTS, List, NODE, Row};

const RECOVERIES: &str = "millrace_leader_recoveries_total";
const TOOK: &str = "millrace_leader_last_recovery_seconds";
const PHASES: &str = "millrace_leader_last_recovery_phase_seconds";
const BUILD: &str = "millrace_build_info";

const METADATA: Metadata<'static> =
    Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// What has been measured so far.
pub(super) struct Metrics {
    recorder: PrometheusRecorder,
    /// The epoch of the newest recovery that was counted.
    counted_epoch: u64,
}

impl Default for Metrics {
    fn default() -> Self {
        let recorder = PrometheusBuilder::new().build_recorder();
        let describe =
            |name: &'static str, unit: Option<Unit>, is_counter: bool, help: &'static str| {
                let (name, help) = (KeyName::from(name), SharedString::from(help));
                if is_counter {
                    recorder.describe_counter(name, unit, help);
                } else {
                    recorder.describe_gauge(name, unit, help);
                }
            };
        for row in NODE.iter().chain(GROUP).chain(LISTS.iter().flat_map(|list| list.rows)) {
            describe(row.name, None, row.kind == Counter, row.help);
        }
        describe(BUILD, None, false, "The version, as a label");
        describe(
            RECOVERIES,
            None,
            true,
            "Recoveries that this node led, by why the epoch before ended",
        );
        describe(TOOK, None, false, "How long the last recovery took until clients were served");
        describe(PHASES, None, false, "How long each phase of the last recovery took");
        Self { recorder, counted_epoch: 0 }
    }
}

impl Metrics {
    /// Takes a status in and writes everything down, as Prometheus reads it.
    pub(super) fn render(&mut self, status: &Value) -> String {
        self.gauge(BUILD, vec![Label::new("version", env!("CARGO_PKG_VERSION"))], 1.0);
        for row in NODE {
            self.take(row, status, &[]);
        }
        for List { list, label, by, rows } in LISTS {
            for object in status.pointer(list).and_then(Value::as_array).into_iter().flatten() {
                let Some(value) = object.pointer(by) else { continue };
                let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let labels = [Label::new(*label, value)];
                rows.iter().for_each(|row| self.take(row, object, &labels));
            }
        }
        self.take_recoveries(status);
        self.recorder.handle().render() + &Self::render_groups(status)
    }

    /// A new recorder each time, so that a group's series end when it is deleted or changes coordinator.
    fn render_groups(status: &Value) -> String {
        let metrics = Self::default();
        for group in status["kafka"]["groups"].as_array().into_iter().flatten() {
            let labels = [Label::new(
                "group",
                group["group"].as_str().unwrap_or_default().replace('\\', "\\\\"),
            )];
            GROUP.iter().for_each(|row| metrics.take(row, group, &labels));
        }
        metrics.recorder.handle().render()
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

    /// The status keeps the last recoveries: each is counted once.
    fn take_recoveries(&mut self, status: &Value) {
        let recoveries = status.pointer("/recovery/recoveries").and_then(Value::as_array);
        for recovery in recoveries.into_iter().flatten() {
            let (Some(epoch), Some(cause), Some(took_ms)) = (
                recovery["epoch"].as_u64(),
                recovery["cause"].as_str(),
                recovery["took_ms"].as_f64(),
            ) else {
                continue;
            };
            if epoch <= self.counted_epoch {
                continue;
            }
            self.counted_epoch = epoch;
            let key = Key::from_parts(RECOVERIES, vec![Label::new("cause", cause.to_owned())]);
            self.recorder.register_counter(&key, &METADATA).increment(1);
            self.gauge(TOOK, Vec::new(), took_ms / 1000.0);
            for (phase, ms) in recovery["phases_ms"].as_object().into_iter().flatten() {
                let labels = vec![Label::new("phase", phase.clone())];
                self.gauge(PHASES, labels, ms.as_f64().unwrap_or(0.0) / 1000.0);
            }
        }
    }

    fn gauge(&self, name: &'static str, labels: Vec<Label>, value: f64) {
        self.recorder.register_gauge(&Key::from_parts(name, labels), &METADATA).set(value);
    }

    fn counter(&self, name: &'static str, labels: Vec<Label>, value: u64) {
        self.recorder.register_counter(&Key::from_parts(name, labels), &METADATA).absolute(value);
    }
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
        let rows = || NODE.iter().chain(GROUP).chain(LISTS.iter().flat_map(|list| list.rows));
        for row in rows() {
            assert_eq!(row.name.ends_with("_total"), row.kind == Counter, "{}", row.name);
            let is_time = matches!(row.kind, Milliseconds | Microseconds);
            assert_eq!(row.name.ends_with("_seconds"), is_time, "{}", row.name);
        }
        let names: std::collections::BTreeSet<_> = rows().map(|row| row.name).collect();
        assert_eq!(names.len(), rows().count(), "each name once");
    }
}

//! The proxies' latency histograms in Prometheus' text format.
//!
//! The exporter builds histograms only from single observations, and these are already counted in buckets.

use status::{Histogram, Proxy};

const TOTAL: &str = "millrace_proxy_commit_seconds";
const PHASES: &str = "millrace_proxy_commit_phase_seconds";

/// Renders the `proxies` of a status.
pub(super) fn render(proxies: &[Proxy]) -> String {
    let (mut total, mut phases) = (String::new(), String::new());
    for proxy in proxies {
        let index = proxy.index;
        for (phase, histogram) in &proxy.latency {
            if phase == "total" {
                total += &series(TOTAL, &format!("index=\"{index}\""), histogram);
            } else {
                let labels = format!("index=\"{index}\",phase=\"{phase}\"");
                phases += &series(PHASES, &labels, histogram);
            }
        }
    }
    family(TOTAL, "Time from a transaction's arrival at the proxy to its response", &total)
        + &family(PHASES, "Time that transactions spent in each commit phase", &phases)
}

fn family(name: &str, help: &str, series: &str) -> String {
    if series.is_empty() {
        return String::new();
    }
    format!("# HELP {name} {help}\n# TYPE {name} histogram\n{series}\n")
}

fn series(name: &str, labels: &str, histogram: &Histogram) -> String {
    let seconds = |us: u64| (us as f64 / 1e6).to_string();
    let bounds = node::LATENCY_BOUNDS_US.into_iter().map(seconds).chain(["+Inf".to_owned()]);
    let (mut text, mut count) = (String::new(), 0);
    for (bound, in_bucket) in bounds.zip(&histogram.buckets) {
        count += in_bucket;
        text += &format!("{name}_bucket{{{labels},le=\"{bound}\"}} {count}\n");
    }
    let sum = seconds(histogram.sum_us);
    text + &format!("{name}_sum{{{labels}}} {sum}\n{name}_count{{{labels}}} {count}\n")
}

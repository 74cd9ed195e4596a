//! What a soak has shown.
//!
//! ```text
//!  ledger (told) --+
//!  tail consumers -+--> lost, doubled, out of order      watch of the process --> restarts, memory, disk
//!  catching up ----+
//! ```

use std::time::Duration;

use cli_support::process;
use serde_json::{Value, json};

use super::check::Verdict;
use super::node::Watch;
use super::{Run, SoakArgs};
use crate::{load_average, round};

/// What must be 0.
const FAULTS: [&str; 4] = ["lost", "doubled", "out_of_order", "errors"];

pub(super) fn json(args: &SoakArgs, run: &Run, watch: &Watch) -> Value {
    let ledger = run.ledger.borrow();
    let mut verdict = Verdict::default();
    let mut delivered = 0;
    for follower in &run.tails {
        let checker = follower.checker.borrow();
        verdict.add(checker.judge(&follower.streams, &ledger.told));
        delivered += checker.delivered;
    }
    let late = run.catching_up.checker.borrow();
    let of_late = late.judge(&run.catching_up.streams, &ledger.told);
    verdict.add(of_late);
    let Verdict { lost, doubled, out_of_order } = verdict;
    let mut took = watch.took.clone();
    took.sort_unstable();
    let ms = |took: Option<&Duration>| took.map(|took| round(took.as_secs_f64() * 1000.0, 1));
    let ratio = watch.memory.last_over_first(args.settled(), run.took);
    json!({
        "minutes": round(run.took.as_secs_f64() / 60.0, 2),
        "commits": ledger.commits,
        "commits_per_s": (ledger.commits as f64 / run.took.as_secs_f64()).round(),
        "records": ledger.records,
        "conflicts": ledger.conflicts,
        "commit": ledger.latencies.json(),
        "longest_gap_ms": ms(Some(&ledger.longest_gap)),
        "restarts": {
            "killed": watch.killed,
            "stopped": watch.stopped,
            "p50_ms": ms(took.get(took.len() / 2)),
            "max_ms": ms(took.last()),
        },
        "delivered": delivered,
        "caught_up": late.delivered,
        "catch_ups": run.catching_up.visits.get(),
        "trims": run.trims,
        "lost": lost,
        "doubled": doubled,
        "out_of_order": out_of_order,
        "errors": ledger.errors,
        "first_error": ledger.first_error,
        "rss_bytes": watch.memory.by_minute(),
        "rss_bytes_max": watch.memory.max_bytes(),
        "rss_last_over_first": ratio.map(|ratio| round(ratio, 3)),
        "settled_s": args.settled().as_secs(),
        "record_bytes": ledger.record_bytes,
        "bytes_written": watch.bytes_written,
        "disk_bytes": watch.disk_bytes,
        "disk_bytes_max": watch.disk_bytes_max,
        "bench_rss_bytes": process::report()["rss_bytes"],
        "load_average": load_average(),
    })
}

/// Whether nothing went wrong.
pub(super) fn is_sound(json: &Value) -> bool {
    FAULTS.iter().all(|fault| json[*fault] == 0)
}

pub(super) fn text(json: &Value) -> String {
    let first_error = json["first_error"].as_str().map(|error| format!("\n  {error}"));
    format!(
        "{} minutes, {} commits, p99 {} us; killed {}, stopped {}: {} lost, {} doubled, {} out of order, \
         {} errors{}\nmemory at most {} bytes, at the end {} of what it was; {} bytes on disk at most",
        json["minutes"],
        json["commits"],
        json["commit"]["p99_us"],
        json["restarts"]["killed"],
        json["restarts"]["stopped"],
        json["lost"],
        json["doubled"],
        json["out_of_order"],
        json["errors"],
        first_error.unwrap_or_default(),
        json["rss_bytes_max"],
        json["rss_last_over_first"],
        json["disk_bytes_max"]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fault_is_enough() {
        let sound = json!({"lost": 0, "doubled": 0, "out_of_order": 0, "errors": 0});
        assert!(is_sound(&sound));
        for fault in FAULTS {
            let mut json = sound.clone();
            json[fault] = 1.into();
            assert!(!is_sound(&json), "{fault}");
        }
    }
}

//! What the phases have shown: both kinds side by side, and ratios of neighbours.
//!
//! ```text
//!  round 1  without, with --> ratio --.
//!  round 2  without, with --> ratio --+--> median
//!  round 3  without, with --> ratio --'
//! ```

use serde_json::{Value, json};

use super::FanoutArgs;
use super::phase::Measured;
use crate::{Latencies, extend, load_average, round};

/// What it took before anything was measured, seconds.
pub(super) struct SetUp {
    pub(super) create_s: f64,
    pub(super) write_s: f64,
    pub(super) connect_s: f64,
}

/// Two phases that followed one another.
pub(super) struct Round {
    pub(super) without: Measured,
    pub(super) with: Measured,
}

impl Round {
    /// How many times a quantile with the lagging consumer is that without it.
    fn ratio(&self, of: impl Fn(&Measured) -> &Latencies, quantile: f64) -> f64 {
        let us = |measured: &Measured| of(measured).quantile_us(quantile).max(1) as f64;
        us(&self.with) / us(&self.without)
    }

    fn json(&self) -> Value {
        let of = |measured: &Measured| {
            json!({
                "commit_p50_us": measured.seen.commit.quantile_us(0.5),
                "commit_p99_us": measured.seen.commit.quantile_us(0.99),
                "commit_p99_of_a_second_us": round(typical_second_us(&[measured]), 0),
                "consumer_p99_us": measured.seen.consumer.quantile_us(0.99),
                "call_late_p99_us": measured.seen.call.quantile_us(0.99),
                "bytes_read": measured.costs.bytes_read,
                "lagging_bytes": measured.lagging_bytes,
            })
        };
        json!({
            "p99_ratio": round(self.ratio(|measured| &measured.seen.commit, 0.99), 3),
            "without": of(&self.without),
            "with": of(&self.with),
        })
    }
}

pub(super) fn json(args: &FanoutArgs, set_up: &SetUp, rounds: &[Round]) -> Value {
    let all = |of: fn(&Round) -> &Measured| rounds.iter().map(of).collect::<Vec<_>>();
    let (without, with) = (all(|round| &round.without), all(|round| &round.with));
    let ratio = |of: fn(&Measured) -> &Latencies, quantile: f64| {
        let ratios = rounds.iter().map(|round| round.ratio(of, quantile)).collect();
        round(median(ratios), 3)
    };
    let mut behind = kind(&with, args);
    extend(&mut behind, lagging(&with, args));
    json!({
        "streams": args.streams,
        "consumers": args.consumers,
        "rate": args.rate,
        "size": args.size,
        "behind_seconds": args.backlog_bytes.is_none().then_some(args.behind_seconds),
        "backlog_bytes": args.backlog_bytes,
        "seconds": args.seconds,
        "create_s": round(set_up.create_s, 3),
        "write_s": round(set_up.write_s, 3),
        "connect_s": round(set_up.connect_s, 3),
        "without": kind(&without, args),
        "with": behind,
        "p50_ratio": ratio(|measured| &measured.seen.commit, 0.5),
        "p99_ratio": ratio(|measured| &measured.seen.commit, 0.99),
        "p99_of_a_second_ratio": round(typical_second_us(&with) / typical_second_us(&without), 3),
        "consumer_p99_ratio": ratio(|measured| &measured.seen.consumer, 0.99),
        "rounds": rounds.iter().map(Round::json).collect::<Vec<_>>(),
        "load_average": load_average(),
    })
}

/// The p99 of the commits of a typical second, which no stall of the disk has met.
fn typical_second_us(phases: &[&Measured]) -> f64 {
    let seconds = phases.iter().flat_map(|measured| &measured.seen.commit_by_second);
    median(seconds.map(|second| second.quantile_us(0.99) as f64).collect()).max(1.0)
}

/// All phases of one kind together.
fn kind(phases: &[&Measured], args: &FanoutArgs) -> Value {
    let (mut commit, mut consumer, mut call) = Default::default();
    for measured in phases {
        Latencies::add(&mut commit, &measured.seen.commit);
        Latencies::add(&mut consumer, &measured.seen.consumer);
        Latencies::add(&mut call, &measured.seen.call);
    }
    let seconds = (args.seconds * phases.len() as u64) as f64;
    let cores = |us: fn(&Measured) -> u64| {
        round(phases.iter().map(|measured| us(measured) as f64).sum::<f64>() / seconds / 1e6, 3)
    };
    json!({
        "records": commit.count(),
        "commit": commit.json(),
        "commit_p99_of_a_second_us": round(typical_second_us(phases), 0),
        "consumer": consumer.json(),
        "call_late": call.json(),
        "bytes_read": phases.iter().map(|measured| measured.costs.bytes_read).sum::<u64>(),
        "node_cores": cores(|measured| measured.costs.node_cpu_us),
        "client_cores": cores(|measured| measured.costs.client_cpu_us),
        "node_rss_bytes": phases.iter().map(|measured| measured.costs.node_rss_bytes).max(),
    })
}

/// What the lagging consumer got.
fn lagging(phases: &[&Measured], args: &FanoutArgs) -> Value {
    let bytes: u64 = phases.iter().map(|measured| measured.lagging_bytes).sum();
    let bytes_read: u64 = phases.iter().map(|measured| measured.costs.bytes_read).sum();
    let seconds = (args.seconds * phases.len() as u64) as f64;
    json!({
        "lagging_bytes_per_s": (bytes as f64 / seconds).round(),
        "lagging_passes": phases.iter().map(|measured| measured.passes).sum::<u64>(),
        "read_amplification":
            (bytes > 0).then(|| round(bytes_read as f64 / bytes as f64, 3)),
    })
}

pub(super) fn text(json: &Value) -> String {
    let line = |name: &str| {
        let of = &json[name];
        format!(
            "{name:<8} commit p50 {:>6} p99 {:>6} us  consumer p50 {:>6} p99 {:>6} us",
            of["commit"]["p50_us"],
            of["commit"]["p99_us"],
            of["consumer"]["p50_us"],
            of["consumer"]["p99_us"]
        )
    };
    format!(
        "{}\n{}  the one behind {} bytes/s, {} read for each\n\
         ratio of commit p99 {}, of that of a typical second {}, of consumer p99 {}",
        line("without"),
        line("with"),
        json["with"]["lagging_bytes_per_s"],
        json["with"]["read_amplification"],
        json["p99_ratio"],
        json["p99_of_a_second_ratio"],
        json["consumer_p99_ratio"]
    )
}

/// The middle one, or the mean of the two in the middle; 0 of none.
fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    match (all.len(), all.len() / 2) {
        (0, _) => 0.0,
        (len, middle) if len % 2 == 1 => all[middle],
        (_, middle) => f64::midpoint(all[middle - 1], all[middle]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(vec![]), 0.0);
    }
}

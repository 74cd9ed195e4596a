//! What a run has cost: the nodes' own counters, and the CPU time of all processes.
//!
//! A sample is one `status` answer of each node: it is taken while the load runs, so that a group of versions
//! that is on its way to the disk at that moment may be counted on one side and not on the other.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cli_support::connect::ConnectArgs;
use cli_support::output::complain;
use cli_support::process;
use client::async_client::Client;
use serde_json::{Map, Value, json};

use super::round;

/// How long a node may take to answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// A connection to each node that is measured, and to no other: any node of a cluster may answer for one
/// that reaches them all.
#[derive(Clone)]
pub(super) struct Observers {
    nodes: Vec<Client>,
    /// Where the system counts what the nodes' disk does, for everybody on it.
    device: Option<PathBuf>,
}

impl Observers {
    /// Connects to all nodes of the cluster that is reached by `connect`; those that are down cost nothing.
    pub(super) async fn open(connect: &ConnectArgs, device: Option<&Path>) -> Result<Self> {
        let named = connect.open_named().await?;
        let mut nodes = Vec::new();
        for node in named.cluster().await?.addresses {
            match connect.open_only(&node.address, PATIENCE).await {
                Ok(client) => nodes.push(client),
                Err(error) => complain(&format!("{} is not counted: {error:#}", node.node)),
            }
        }
        if nodes.is_empty() {
            nodes.push(named);
        }
        Ok(Self { nodes, device: device.map(Path::to_owned) })
    }

    /// Samples at both ends of a period, and returns the difference.
    pub(super) async fn costs_within(&self, (begin, end): (Instant, Instant)) -> Result<Costs> {
        tokio::time::sleep_until(begin.into()).await;
        let before = self.read().await?;
        tokio::time::sleep_until(end.into()).await;
        self.read().await?.since(&before)
    }

    /// Takes a sample.
    pub(super) async fn read(&self) -> Result<Accounts> {
        let mut nodes = Vec::new();
        for node in &self.nodes {
            nodes.push(serde_json::from_str(&node.status().await?)?);
        }
        let device = self.device.as_deref().and_then(DeviceCounters::read);
        Ok(Accounts { nodes, client_cpu_us: process::cpu_us(), device })
    }
}

/// The counters of all nodes and of this process at one moment.
pub(super) struct Accounts {
    /// The status of each, always in the same order.
    nodes: Vec<Value>,
    client_cpu_us: u64,
    device: Option<DeviceCounters>,
}

fn number(status: &Value, path: &str) -> Result<u64> {
    let number = status.pointer(path).and_then(Value::as_u64);
    number.with_context(|| format!("no {path} in a node's status"))
}

impl Accounts {
    /// What has happened since an earlier sample of the same lives of the nodes.
    pub(super) fn since(&self, before: &Self) -> Result<Costs> {
        let grown = |path: &str| -> Result<u64> {
            let grown = self.nodes.iter().zip(&before.nodes).map(|(now, then)| {
                let (now, then) = (number(now, path)?, number(then, path)?);
                now.checked_sub(then).with_context(|| format!("{path} went from {then} to {now}"))
            });
            grown.sum()
        };
        let groups = |status: &Value| number(status, "/disk/log/commit_groups").unwrap_or(0);
        let pairs = self.nodes.iter().zip(&before.nodes);
        let log_servers = pairs.filter(|(now, then)| groups(now) > groups(then)).count() as u64;
        Ok(Costs {
            nodes: self.nodes.len() as u64,
            log_servers,
            commit_groups: grown("/disk/log/commit_groups")?,
            flushes: grown("/disk/log/flushes")?,
            kernel_writes: grown("/disk/log/kernel_writes")?,
            bytes_written: grown("/disk/log/bytes_written")?,
            all_bytes_written: grown("/disk/bytes_written")?,
            reads: grown("/disk/reads")?,
            bytes_read: grown("/disk/bytes_read")?,
            commits: grown("/counters/commits")?,
            versions: grown("/counters/versions")?,
            node_cpu_us: grown("/process/cpu_us")?,
            node_rss_bytes: self
                .nodes
                .iter()
                .flat_map(|now| number(now, "/process/rss_bytes"))
                .sum(),
            client_cpu_us: self.client_cpu_us - before.client_cpu_us,
            threads: self.threads_since(before),
            device: self.device.zip(before.device).map(|(now, then)| now.since(then)),
        })
    }

    fn threads_since(&self, before: &Self) -> Map<String, Value> {
        let mut all: BTreeMap<&String, [u64; 2]> = BTreeMap::new();
        for (now, then) in self.nodes.iter().zip(&before.nodes) {
            let then = &then["process"]["threads"];
            for (name, now) in now["process"]["threads"].as_object().into_iter().flatten() {
                for (sum, field) in
                    all.entry(name).or_default().iter_mut().zip(["cpu_us", "sleeps"])
                {
                    let of = |threads: &Value| threads[field].as_u64().unwrap_or(0);
                    *sum += of(now).saturating_sub(of(&then[name]));
                }
            }
        }
        let json = |[cpu_us, sleeps]: [u64; 2]| json!({"cpu_s": seconds(cpu_us), "sleeps": sleeps});
        all.into_iter().map(|(name, sums)| (name.clone(), json(sums))).collect()
    }
}

/// What happened between two samples.
pub(super) struct Costs {
    nodes: u64,
    /// Those that have written.
    log_servers: u64,
    pub(super) commit_groups: u64,
    pub(super) flushes: u64,
    kernel_writes: u64,
    pub(super) bytes_written: u64,
    all_bytes_written: u64,
    reads: u64,
    pub(super) bytes_read: u64,
    commits: u64,
    versions: u64,
    pub(super) node_cpu_us: u64,
    pub(super) node_rss_bytes: u64,
    pub(super) client_cpu_us: u64,
    threads: Map<String, Value>,
    device: Option<DeviceCounters>,
}

impl Costs {
    /// As it stands in a result.
    pub(super) fn json(&self) -> Value {
        let ratio =
            |count: u64, of: u64, digits| (of > 0).then(|| round(count as f64 / of as f64, digits));
        let per_group = |count: u64| ratio(count, self.commit_groups, 3);
        let per_commit_us = |us: u64| ratio(us, self.commits, 2);
        json!({
            "nodes": self.nodes,
            "commits": self.commits,
            "versions": self.versions,
            "commit_groups": self.commit_groups,
            "flushes": self.flushes,
            "kernel_writes": self.kernel_writes,
            "bytes_written": self.bytes_written,
            "background_bytes_written": self.all_bytes_written.saturating_sub(self.bytes_written),
            "reads": self.reads,
            "bytes_read": self.bytes_read,
            "flushes_per_group": per_group(self.flushes),
            "writes_per_group": per_group(self.kernel_writes),
            "bytes_per_group": ratio(self.bytes_written, self.commit_groups, 0),
            // Each log server has groups of its own.
            "commits_per_group": per_group(self.commits * self.log_servers),
            "node_cpu_s": seconds(self.node_cpu_us),
            "client_cpu_s": seconds(self.client_cpu_us),
            "node_cpu_us_per_commit": per_commit_us(self.node_cpu_us),
            "client_cpu_us_per_commit": per_commit_us(self.client_cpu_us),
            "node_rss_bytes": self.node_rss_bytes,
            "node_threads": self.threads,
            "device": self.device.map(|device| json!({
                "writes": device.writes,
                "flushes": device.flushes,
            })),
        })
    }
}

fn seconds(us: u64) -> f64 {
    round(us as f64 / 1e6, 3)
}

/// What the block layer counts for a whole device, whoever uses it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DeviceCounters {
    /// Without flushes.
    writes: u64,
    flushes: u64,
}

impl DeviceCounters {
    fn read(stat: &Path) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(stat).ok()?)
    }

    /// Fields 5 and 16 of the file; the kernel counts flushes among the writes, too.
    fn parse(stat: &str) -> Option<Self> {
        let field = |place: usize| stat.split_whitespace().nth(place - 1)?.parse::<u64>().ok();
        let (writes, flushes) = (field(5)?, field(16)?);
        Some(Self { writes: writes.saturating_sub(flushes), flushes })
    }

    fn since(self, before: Self) -> Self {
        Self {
            writes: self.writes.saturating_sub(before.writes),
            flushes: self.flushes.saturating_sub(before.flushes),
        }
    }
}

/// Where the system counts what the device under this directory does, if it has one of its own.
pub(super) fn device_of(directory: &Path) -> Option<PathBuf> {
    let device = std::fs::metadata(directory).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/stat"));
    stat.exists().then_some(stat)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_are_taken_off_the_writes() {
        let stat = "  10 0 80 5  300 7 2400 90  0 40 95  0 0 0 0  120 11\n";
        assert_eq!(DeviceCounters::parse(stat), Some(DeviceCounters { writes: 180, flushes: 120 }));
        assert_eq!(DeviceCounters::parse("10 0 80"), None, "an old kernel");
    }

    #[test]
    fn costs_are_what_has_grown() {
        let sample = |groups: u64, flushes: u64, cpu_us: u64| Accounts {
            nodes: vec![json!({
                "disk": {"bytes_written": 0, "reads": 0, "bytes_read": 0, "log": {
                    "commit_groups": groups, "flushes": flushes, "kernel_writes": flushes * 2,
                    "bytes_written": groups * 4096}},
                "counters": {"commits": groups * 4, "versions": groups * 2},
                "process": {"cpu_us": cpu_us, "rss_bytes": 7,
                    "threads": {"disk-log": {"cpu_us": cpu_us, "sleeps": 5}}},
            })],
            client_cpu_us: 0,
            device: None,
        };
        let costs = sample(12, 22, 1_500_000).since(&sample(2, 12, 500_000)).unwrap();
        let json = costs.json();
        assert_eq!((&json["commit_groups"], &json["flushes"]), (&10.into(), &10.into()));
        assert_eq!(
            (&json["flushes_per_group"], &json["writes_per_group"]),
            (&1.0.into(), &2.0.into())
        );
        assert_eq!(json["node_cpu_s"], 1.0);
        assert_eq!(json["node_cpu_us_per_commit"], 25_000.0);
        assert_eq!(json["node_threads"]["disk-log"], json!({"cpu_s": 1.0, "sleeps": 0}));
        let mut both = [sample(12, 22, 1_500_000), sample(2, 12, 500_000)];
        both.iter_mut().for_each(|sample| sample.nodes.push(sample.nodes[0].clone()));
        assert_eq!(both[0].since(&both[1]).unwrap().flushes, 20, "of both nodes");
        let restarted = sample(1, 1, 1).since(&sample(2, 12, 500_000));
        assert!(restarted.is_err(), "counters that went back are of another life");
    }
}

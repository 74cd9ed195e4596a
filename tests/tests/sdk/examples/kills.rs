//! Runs a workload on four example processes and three nodes, and kills both at random.

use std::time::{Duration, Instant};

use common::Prng;
use tempfile::TempDir;
use tests::{Cluster, HANG, Roles, setting};

use super::processes::{Call, Processes};

pub(super) const PROCESSES: usize = 4;
pub(super) const NODES: u64 = 3;
/// Long enough for the other nodes to recover without the killed one.
const DOWNTIME_MS_MAX: u64 = 2500;

pub(super) trait Workload {
    fn next_request(&mut self, prng: &mut Prng) -> String;
    fn record(&mut self, call: Call);
}

pub(super) struct Rig<W> {
    pub(super) workload: W,
    pub(super) processes: Processes,
    pub(super) cluster: Cluster,
    concurrency: usize,
    prng: Prng,
    round_count: u64,
    process_kills: u64,
    node_kills: u64,
    _directory: TempDir,
}

impl<W: Workload> Rig<W> {
    /// Each process keeps `concurrency` requests in flight.
    pub(super) fn start(workload: W, arguments: [&str; PROCESSES], concurrency: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cluster = Cluster::serving(&directory.path().join("data"), Roles::all(NODES));
        let arguments = arguments.map(|example| format!("{example} --concurrency {concurrency}"));
        Self {
            workload,
            processes: Processes::start(directory.path(), &arguments),
            cluster,
            concurrency,
            prng: Prng::new(setting("MILLRACE_SEED", 1)),
            round_count: 0,
            process_kills: 0,
            node_kills: 0,
            _directory: directory,
        }
    }

    /// Runs about `calls` calls. Rounds take turns to kill a process, a node, and one of each.
    pub(super) fn round(&mut self, calls: u64) {
        let before = self.prng.between(1, calls / 2);
        self.run(before);
        let turn = self.round_count % 3;
        self.round_count += 1;
        let node = (turn != 0).then(|| self.prng.between(1, NODES));
        if let Some(node) = node {
            self.cluster.kill(node);
            self.node_kills += 1;
        }
        if turn != 1 {
            self.processes.restart(self.prng.below(PROCESSES as u64) as usize);
            self.process_kills += 1;
        }
        let mut left = calls - before;
        if let Some(node) = node {
            let downtime = Duration::from_millis(self.prng.below(DOWNTIME_MS_MAX));
            left -= self.run_within(left / 2, downtime);
            self.cluster.start(node);
        }
        self.run(left);
    }

    /// Returns after `calls` definite responses, with further requests in flight.
    pub(super) fn run(&mut self, calls: u64) {
        assert_eq!(self.run_within(calls, 3 * HANG), calls, "the workload is stuck");
    }

    /// Waits for the requests in flight.
    pub(super) fn drain(&mut self) {
        while !self.processes.is_idle() {
            self.workload.record(self.processes.wait());
        }
    }

    /// Checks that all nodes have come back, and prints the number of kills.
    pub(super) fn finish(&self) {
        for node in 1..=NODES {
            self.cluster.wait_for(node, "that it serves", |status| status["serving"] == true);
        }
        println!("killed {} processes and {} nodes", self.process_kills, self.node_kills);
    }

    fn run_within(&mut self, calls: u64, limit: Duration) -> u64 {
        let (began, mut count) = (Instant::now(), 0);
        while count < calls && began.elapsed() < limit {
            for index in 0..PROCESSES {
                for _ in self.processes.pending_count(index)..self.concurrency {
                    self.processes.send(index, self.workload.next_request(&mut self.prng));
                }
            }
            if let Some(call) = self.processes.poll() {
                count += u64::from(!call.needs_retry());
                self.workload.record(call);
            }
        }
        count
    }
}

//! Counts the allocations and system calls of a commit, in the client and on the node's main thread.
//!
//! Both run on one thread, so a burst is written, read and batched the same way each time. Periodic work only
//! adds to a round, so the cheapest round counts. The allocator is global, which is why this is a binary of
//! its own.
#![cfg(test)]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, ConnectOptions, Transaction};
use common::{Knobs, StreamId};
use futures_util::future::try_join_all;
use millrace::host::{Host, HostOptions, ServeOptions};
use millrace::register::RegisterOptions;
use millrace_client::{Database, Limits, SubscribeOptions};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

const ROUNDS: usize = 20;
/// Each round looks for this file, which shows in a trace.
const ROUND_MARKER: &str = "round-marker";

#[test]
fn small_appends_share_a_request() {
    let (count, _) = cost(64, 100, |_| {});
    assert!(count <= 8, "{count} allocations for an append");
}

#[test]
fn a_commit_with_its_own_request_makes_few_allocations() {
    let (count, _) = cost(64, 100, |transaction| {
        transaction.at_most_once();
    });
    assert!(count <= 18, "{count} allocations for a commit");
    let (count, _) = cost(64, 100, |transaction| {
        transaction.write_point(b"k");
    });
    assert!(count <= 24, "{count} allocations with an id and a range");
}

/// Traces the tests above.
#[test]
#[cfg_attr(not(feature = "strace"), ignore = "needs strace")]
fn a_burst_of_64_commits_takes_few_system_calls() {
    for test in
        ["small_appends_share_a_request", "a_commit_with_its_own_request_makes_few_allocations"]
    {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut strace = Command::new("strace");
        tests::rerun(strace.args(["-f", "-o"]).arg(file.path()), test);
        let trace = std::fs::read_to_string(file.path()).unwrap();
        let thread =
            trace.lines().find(|line| line.contains(ROUND_MARKER)).unwrap().split(' ').next();
        let calls = Vec::from_iter(trace.lines().filter(|line| {
            // Some hosts need a system call to read the clock.
            line.split(' ').next() == thread
                && !line.contains("resumed>")
                && !line.contains("clock_gettime")
        }));
        let rounds = calls.split(|line| line.contains(ROUND_MARKER)).skip(1).take(ROUNDS - 1);
        let fewest = rounds.min_by_key(|calls| calls.len()).unwrap();
        assert!((4..=24).contains(&fewest.len()), "{test}: {fewest:#?}");
    }
}

/// Each copy into new memory shows as allocated bytes: the transaction, the encrypted and the decrypted TLS
/// record, the frame and the block. So do buffers that grow, but copies into reused ones do not.
#[test]
fn a_large_value_allocates_under_seven_times_its_size() {
    let value_bytes = 200_000;
    let (_, bytes) = cost(1, value_bytes, |_| {});
    assert!(bytes < 7 * value_bytes as u64, "{bytes} bytes were allocated");
}

#[test]
fn an_event_and_its_checkpoint_cost_the_same_under_a_prefix_of_ten_times_the_streams() {
    let [small, large] = [1_200, 12_000].map(|count| {
        let rig = Rig::start();
        let (db, mut projection) = rig.block_on(async {
            let names = Vec::from_iter((0..count).map(|number| format!("order-{number}")));
            for some in names.chunks(1000) {
                try_join_all(some.iter().map(|name| rig.client.create_stream(name))).await.unwrap();
            }
            let db = Database::on_client(rig.client.clone(), Limits::default()).await.unwrap();
            let projection =
                db.subscribe_with("p", &[], SubscribeOptions::new().prefix("order-")).await;
            (db, projection.unwrap())
        });
        let stream = rig.block_on(db.stream("order-7")).unwrap();
        let ledger_end = || {
            rig.block_on(rig.client.describe_streams([StreamId::RETENTION])).unwrap()[0].next_offset
        };
        let before = ledger_end();
        let mut round = async || {
            let version = db.append(&stream, "paid").await.unwrap().version;
            assert_eq!(projection.next_batch().await.unwrap().version, version);
            projection.checkpoint(version).await.unwrap();
        };
        let rounds = [(); ROUNDS]
            .map(|()| allocation_counter::measure(|| rig.block_on(round())).bytes_total);
        assert_eq!(
            ledger_end().since(before),
            2 * ROUNDS as u64,
            "the main cursor and the stream's"
        );
        rounds.into_iter().min().unwrap()
    });
    assert!(large < small * 3 / 2, "{small} and {large} bytes were allocated");
}

/// A node and its client on this thread.
struct Rig {
    client: Client,
    tasks: LocalSet,
    runtime: Runtime,
    _directory: TempDir,
}

impl Rig {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let context = runtime.enter();
        let mut serve = ServeOptions::default();
        (serve.network.threads, serve.network.proxy_threads) = (Some(0), Some(0));
        let host = Host::open_with(&options(directory.path()), &serve).unwrap();
        let address = format!("tcp://{}", host.address().unwrap());
        let tasks = LocalSet::new();
        tasks.spawn_local(host.run(std::future::pending(), |_| {}));
        let connect =
            Client::connect([address], ConnectOptions::new(directory.path().join("tls/ca.pem")));
        let client = tasks.block_on(&runtime, connect).unwrap();
        drop(context);
        Self { client, tasks, runtime, _directory: directory }
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.tasks.block_on(&self.runtime, future)
    }
}

/// The allocations and their bytes for one commit of a burst.
fn cost(commits: u64, value_bytes: usize, extend: fn(&mut Transaction)) -> (u64, u64) {
    let rig = Rig::start();
    let stream = rig.block_on(rig.client.create_stream("s")).unwrap();
    let value = Bytes::from(vec![7; value_bytes]);
    let build = || {
        let mut transaction = Transaction::new();
        extend(transaction.append(stream, value.clone()));
        transaction
    };
    let rounds = [(); ROUNDS].map(|()| {
        assert!(!Path::new(ROUND_MARKER).exists());
        allocation_counter::measure(|| rig.block_on(burst(&rig.client, commits, build)))
    });
    let least = |values: [u64; ROUNDS]| values.into_iter().min().unwrap() / commits;
    (least(rounds.map(|of| of.count_total)), least(rounds.map(|of| of.bytes_total)))
}

async fn burst(client: &Client, commits: u64, build: impl Fn() -> Transaction) {
    let mut verdicts = Vec::with_capacity(commits as usize);
    for _ in 0..commits {
        verdicts.push(client.submit(build()).await);
    }
    for verdict in verdicts {
        verdict.await.unwrap();
    }
}

fn options(directory: &Path) -> HostOptions {
    HostOptions {
        directory: directory.to_owned(),
        listen: "127.0.0.1:0".parse().unwrap(),
        knobs: Knobs::default(),
        disk: Default::default(),
        idle_poll: Duration::ZERO,
        tls: None,
        names: Vec::new(),
        register: Some(RegisterOptions::default()),
        http: None,
        retention_pass: Duration::ZERO,
        place: None,
    }
}

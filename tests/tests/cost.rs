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
use common::Knobs;
use millrace::host::{Host, HostOptions, ServeOptions};
use millrace::register::RegisterOptions;
use tokio::runtime::Builder;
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

/// The allocations and their bytes for one commit of a burst.
fn cost(commits: u64, value_bytes: usize, extend: fn(&mut Transaction)) -> (u64, u64) {
    let directory = tempfile::tempdir().unwrap();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let mut serve = ServeOptions::default();
    (serve.network.threads, serve.network.proxy_threads) = (Some(0), Some(0));
    let host = Host::open_with(&options(directory.path()), &serve).unwrap();
    let address = format!("tcp://{}", host.address().unwrap());
    let tasks = LocalSet::new();
    tasks.spawn_local(host.run(std::future::pending(), |_| {}));
    let connect =
        Client::connect([address], ConnectOptions::new(directory.path().join("tls/ca.pem")));
    let client = tasks.block_on(&runtime, connect).unwrap();
    let stream = tasks.block_on(&runtime, client.create_stream("s")).unwrap();
    let value = Bytes::from(vec![7; value_bytes]);
    let build = || {
        let mut transaction = Transaction::new();
        extend(transaction.append(stream, value.clone()));
        transaction
    };
    let rounds = [(); ROUNDS].map(|()| {
        assert!(!Path::new(ROUND_MARKER).exists());
        allocation_counter::measure(|| tasks.block_on(&runtime, burst(&client, commits, build)))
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

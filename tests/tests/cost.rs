//! Counts the allocations of a commit, in the client and on the node's main thread together.
//!
//! Both run on one thread, so a burst is written, read and batched the same way each time. Periodic work only
//! adds to a round, so the cheapest round counts. The allocator is global, which is why this is a binary of
//! its own.
#![cfg(test)]

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, ConnectOptions, Transaction};
use common::{Knobs, StreamId};
use millrace::host::{Host, HostOptions};
use millrace::register::RegisterOptions;
use tokio::runtime::Builder;
use tokio::task::LocalSet;

const ROUNDS: usize = 20;

#[test]
fn a_small_commit_makes_few_allocations() {
    let (count, _) = cost(64, 100);
    assert!(count <= 18, "{count} allocations for a commit");
}

/// Each copy into new memory shows as allocated bytes: the transaction, the encrypted and the decrypted TLS
/// record, the frame and the block. So do buffers that grow, but copies into reused ones do not.
#[test]
fn a_large_value_allocates_under_seven_times_its_size() {
    let value_bytes = 200_000;
    let (_, bytes) = cost(1, value_bytes);
    assert!(bytes < 7 * value_bytes as u64, "{bytes} bytes were allocated");
}

/// The allocations and their bytes for one commit of a burst.
fn cost(commits: u64, value_bytes: usize) -> (u64, u64) {
    let directory = tempfile::tempdir().unwrap();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let host = Host::open(&options(directory.path())).unwrap();
    let address = format!("tcp://{}", host.address().unwrap());
    let tasks = LocalSet::new();
    tasks.spawn_local(host.run(std::future::pending(), |_| {}));
    let connect =
        Client::connect([address], ConnectOptions::new(directory.path().join("tls/ca.pem")));
    let client = tasks.block_on(&runtime, connect).unwrap();
    let stream = tasks.block_on(&runtime, client.create_stream("s")).unwrap();
    let value = Bytes::from(vec![7; value_bytes]);
    let round = || tasks.block_on(&runtime, burst(&client, stream, commits, &value));
    let rounds = [(); ROUNDS].map(|()| allocation_counter::measure(round));
    let least = |values: [u64; ROUNDS]| values.into_iter().min().unwrap() / commits;
    (least(rounds.map(|of| of.count_total)), least(rounds.map(|of| of.bytes_total)))
}

async fn burst(client: &Client, stream: StreamId, commits: u64, value: &Bytes) {
    let mut verdicts = Vec::with_capacity(commits as usize);
    for _ in 0..commits {
        let mut transaction = Transaction::new();
        transaction.append(stream, value.clone());
        verdicts.push(client.submit(transaction).await);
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

//! A commit is not sent after its caller has given up.

use std::net::SocketAddr;

use client::{Client, Transaction};
use common::retention::Policy;
use common::{Code, StreamId};
use futures_util::FutureExt;
use tests::{Cutter, Harm, Node, Records, SMALL_FILES, eventually, run};

#[test]
fn a_lost_commit_is_resent_only_for_the_callers_that_wait() {
    for is_batch in [false, true] {
        with_stream(async |node, _, stream| {
            let cutter = Cutter::start(node.address().parse::<SocketAddr>().unwrap().port()).await;
            let mut options = node.connect_options();
            options.discover = false;
            let address = format!("tcp://127.0.0.1:{}", cutter.port());
            let client = Client::connect([address], options).await.unwrap();
            client.commit(line(stream, "first")).await.unwrap();

            // Every TLS record has this version.
            cutter.arm(Harm::CutBefore, &[3, 3]);
            let mut commits = Vec::new();
            for (id, value) in (0..).zip(["given up", "never awaited", "awaited"]) {
                let mut transaction = line(stream, value);
                if !is_batch {
                    transaction.fresh_idempotency_id(common::IdempotencyId([id; 16]));
                }
                commits.push(client.submit(transaction).await);
            }
            client.handle().with(|_, _| ()).await.unwrap();
            let [given_up, never_awaited, awaited] = commits.try_into().unwrap();
            assert!(given_up.now_or_never().is_none());
            drop(never_awaited);
            awaited.await.unwrap();
            assert_eq!(settled(&client, stream).await, ["first", "awaited"]);
        });
    }
}

#[test]
fn a_queued_commit_is_sent_unless_its_caller_has_waited_and_left() {
    with_stream(async |_, client, stream| {
        assert!(client.commit(line(stream, "by the client")).now_or_never().is_none());
        assert!(client.handle().commit(line(stream, "by the handle")).now_or_never().is_none());
        assert!(client.set_policy(stream, Policy::UNLIMITED).now_or_never().is_none());
        drop(client.submit(line(stream, "never awaited")).await);
        assert_eq!(settled(&client, stream).await, ["never awaited"]);
        assert!(client.handle().retention(stream).await.unwrap().policy.is_none());
    });
}

#[test]
fn giving_up_on_an_unsent_commit_breaks_its_lane() {
    with_stream(async |_, client, stream| {
        let mut lane = client.ordered_lane().await.unwrap();
        drop(lane.submit(line(stream, "never awaited")).await);
        assert!(lane.submit(line(stream, "given up")).await.now_or_never().is_none());
        let later = lane.submit(line(stream, "later")).await;
        assert_eq!(later.await.unwrap_err().code(), Code::LaneBroken);
        assert_eq!(settled(&client, stream).await, ["never awaited"]);
    });
}

/// The client's task runs on this thread, so it sends nothing until the test waits.
fn with_stream(test: impl AsyncFnOnce(&Node, Client, StreamId)) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), SMALL_FILES);
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("s").await.unwrap();
        test(&node, client, stream).await;
    });
}

fn line(stream: StreamId, value: &'static str) -> Transaction {
    let mut transaction = Transaction::new();
    transaction.append(stream, value);
    transaction
}

/// The stream's values once the session has nothing left to send.
async fn settled(client: &Client, stream: StreamId) -> Vec<String> {
    let is_idle = async || client.handle().with(|session, _| session.open_calls()).await == Ok(0);
    eventually("all calls end", is_idle).await;
    Records::of(client, &[stream]).await.values(stream).into_iter().map(str::to_owned).collect()
}

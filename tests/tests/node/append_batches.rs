//! Appends that share a request, and proxies on their own threads.

use std::time::Duration;

use client::{Client, Committed, Error, Transaction};
use common::{Code, StreamId};
use futures_util::future::join_all;
use tests::{Node, Records, SMALL_FILES, run};

type Outcome = (StreamId, String, Result<Committed, Error>);

#[test]
fn a_burst_shares_an_id_and_each_append_keeps_its_position_and_audit_entry() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &[SMALL_FILES, &["--audit"]].concat());
    run(async {
        let client = node.client().await;
        let streams =
            [client.create_stream("a").await.unwrap(), client.create_stream("b").await.unwrap()];
        let ids = async || {
            client
                .handle()
                .describe_at(vec![StreamId::IDS], client.read_version().await.unwrap())
                .await
                .unwrap()[0]
                .next_offset
                .0
        };
        let commits = || node.cli(&["status"]).one_json()["counters"]["commits"].as_u64().unwrap();
        let (commits_before, ids_before) = (commits(), ids().await);
        let outcomes = burst(&client, &streams, "x", 50).await;
        assert!(ids().await - ids_before < 10);
        assert!(commits() - commits_before >= 50);
        assert!(
            outcomes.iter().map(|of| of.2.as_ref().unwrap().position).is_sorted_by(|a, b| a < b)
        );
        assert_stored_once(&client, &streams, &outcomes).await;
    });
    node.cli(&["audit", "verify"]);
}

#[test]
fn a_refusal_concerns_only_the_append_that_caused_it() {
    for knob in ["batch_transactions_max=4096", "batch_transactions_max=2"] {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::start(directory.path(), &[SMALL_FILES, &["--knob", knob]].concat());
        run(async {
            let client = node.client().await;
            let stream = client.create_stream("a").await.unwrap();
            let outcomes = burst(&client, &[stream, StreamId(999)], "x", 10).await;
            let codes =
                Vec::from_iter(outcomes.iter().map(|of| of.2.as_ref().err().map(Error::code)));
            assert_eq!(codes, [None, Some(Code::UnknownStream)].repeat(5), "{knob}");
            assert_stored_once(&client, &[stream], &outcomes).await;
        });
    }
}

#[test]
fn large_batches_are_built_on_proxy_threads_and_store_each_append_once_over_a_kill() {
    let directory = tempfile::tempdir().unwrap();
    let threads = ["--proxy-threads", "2", "--network-threads", "1"];
    let mut node = Node::start(directory.path(), &[SMALL_FILES, &threads].concat());
    let status = |node: &Node| node.cli(&["status"]).one_json();
    run(async {
        let clients = join_all((0..6).map(|_| node.client())).await;
        let streams = [clients[0].create_stream("a").await.unwrap()];
        assert_eq!(status(&node)["proxy_threads"]["jobs"], 0, "a light load stays");
        let load = async |round: u32| {
            let bursts = clients.iter().zip(0..).map(async |(client, index)| {
                burst(client, &streams, &format!("{round}.{index:300}"), 500).await
            });
            join_all(bursts).await.concat()
        };
        let mut outcomes = load(0).await;
        assert!(outcomes.iter().all(|of| of.2.is_ok()));
        let after = status(&node);
        assert!(after["proxy_threads"]["jobs"].as_u64().unwrap() > 0);
        assert!(after["counters"]["commits"].as_u64().unwrap() >= 3000);

        let restart = async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            node.kill();
            node.start_again();
        };
        outcomes.extend(tokio::join!(load(1), restart).0);
        assert_stored_once(&clients[0], &streams, &outcomes).await;
    });
}

/// Appends to the streams in turn. The client's task runs on this thread, so it sees the calls together.
async fn burst(client: &Client, streams: &[StreamId], name: &str, count: usize) -> Vec<Outcome> {
    join_all(streams.iter().cycle().zip(0..count).map(async |(stream, number)| {
        let (mut transaction, value) = (Transaction::new(), format!("{name}.{number}"));
        transaction.append(*stream, value.clone());
        (*stream, value, client.handle().commit(transaction).await)
    }))
    .await
}

async fn assert_stored_once(client: &Client, streams: &[StreamId], outcomes: &[Outcome]) {
    let records = Records::of(client, streams).await;
    let mut stored = records.by_value();
    for (stream, value, result) in outcomes {
        assert!(!matches!(result, Err(Error::Unknown(_))), "{result:?}");
        let expected = result.as_ref().ok().map(|of| vec![(of.position, of.offsets[0].1.unwrap())]);
        assert_eq!(stored.remove(&(*stream, value.as_str())), expected, "{value}");
    }
    assert!(stored.is_empty(), "{stored:?}");
}

//! Pulls with a filter, from a real node.

use client::{Client, PullFrom, Transaction};
use common::record::Record;
use common::{Code, FILTER_BYTES_MAX, Filter, Offset, StreamId, Version};
use tests::{Node, run};

const REGIONS: [&str; 4] = ["as", "eu", "sa", "us"];

/// A filter, and whether it wants the record of an offset.
type Case = (Filter, fn(u64) -> bool);

/// The `at`-th order: every fourth one is of a region, every fifth one is a refund.
fn order(at: u64) -> Record {
    let region = REGIONS[at as usize % 4];
    let kind = if at.is_multiple_of(5) { "refund" } else { "charge" };
    Record {
        headers: vec![("kind".into(), kind.into())],
        ..Record::put(format!("{region}/{at:03}"), vec![at as u8; 1000])
    }
}

/// Pulls the stream to its end: offsets and records, and the bytes of all blocks that came.
async fn pull(
    client: &Client,
    stream: StreamId,
    until: Version,
    filter: Filter,
) -> (Vec<(u64, Record)>, usize) {
    let from = PullFrom::after(vec![stream], Version::ZERO).filter(filter);
    let mut pull = client.pull_from(from).await.unwrap();
    let (mut records, mut bytes, mut next) = (Vec::new(), 0, Offset::ZERO);
    loop {
        let pulled = pull.next_until(until).await.unwrap();
        for block in pulled.batches.iter().flat_map(|batch| &batch.blocks) {
            assert_eq!(block.base_offset, next, "every block is named");
            next = block.end_offset();
            bytes += block.sections().map(|(_, section)| section.records.len()).sum::<usize>();
            let found = block.records().unwrap().into_iter();
            records.extend(found.map(|delivered| (delivered.offset.0, delivered.record)));
        }
        if pulled.through >= until {
            return (records, bytes);
        }
    }
}

#[test]
fn only_what_matches_comes_from_memory_disk_and_packed_blocks() {
    let directory = tempfile::tempdir().unwrap();
    // The first half is packed, the second is not; what is older than the newest 64 KiB is on the disk.
    let knobs = &["--knob", "tail_bytes_max=65_536", "--knob", "packed_block_bytes_min=1"];
    let node = Node::start(directory.path(), knobs);
    let append = async |client: &Client, stream, range: std::ops::Range<u64>| {
        let mut last = Version::ZERO;
        for first in range.step_by(2) {
            let mut transaction = Transaction::new();
            transaction.record(stream, &order(first)).record(stream, &order(first + 1));
            last = client.commit(transaction).await.unwrap().position.version;
        }
        last
    };
    let stream = run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        append(&client, stream, 0..100).await;
        client.close().await;
        stream
    });
    node.stop();
    let node = Node::start(directory.path(), &knobs[..2]);
    run(async {
        let client = node.client().await;
        let until = append(&client, stream, 100..200).await;
        let cases: [Case; 4] = [
            (Filter::new(), |_| true),
            (Filter::new().key_prefix("eu/").key_prefix("us/"), |at| at % 2 == 1),
            (Filter::new().key_prefix("as/").header("kind", "refund"), |at| at % 20 == 0),
            (Filter::new().has_header("none"), |_| false),
        ];
        let mut sent = Vec::new();
        for (filter, is_wanted) in cases {
            let (found, bytes) = pull(&client, stream, until, filter).await;
            let expect: Vec<_> =
                (0..200).filter(|at| is_wanted(*at)).map(|at| (at, order(at))).collect();
            assert_eq!(found, expect);
            sent.push(bytes);
        }
        assert_eq!(sent[1], sent[0], "each block has a record of eu or us");
        assert_eq!((sent[2], sent[3]), (sent[0] / 10, 0), "the others stayed at the server");

        let long = Filter::new().key_prefix(vec![b'k'; FILTER_BYTES_MAX + 1]);
        let refused = client.pull_from(PullFrom::after(vec![stream], until).filter(long)).await;
        assert_eq!(refused.unwrap_err().code(), Code::LimitExceeded);
        client.close().await;
    });
    let said = |args: &[&str]| node.cli(args).json();
    said(&["append", "orders", "late", "--key", "eu/late", "--header", "kind=refund"]);
    let args =
        ["pull", "orders", "--key-prefix", "eu/", "--header", "kind=refund", "--header", "kind"];
    let pulled = said(&args);
    let offsets: Vec<u64> = pulled.iter().map(|line| line["offset"].as_u64().unwrap()).collect();
    assert_eq!(offsets, [5, 25, 45, 65, 85, 105, 125, 145, 165, 185, 200]);
    assert_eq!(pulled[10]["key"], "eu/late");
    assert_eq!(pulled[10]["headers"], serde_json::json!([["kind", "refund"]]));
    node.stop();
}

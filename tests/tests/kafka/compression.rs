//! Compression on disk, in fetches and in pulls.

use bytes::Bytes;
use client::PullFrom;
use common::Version;
use common::record::Record;
use tests::{SMALL_FILES, run};

use crate::wire::{Wire, batch, fetch_request, with_producer};
use crate::{commit, snapshot_bytes, start, stored_bytes};

const ZSTD: u8 = 4;
/// The offset of a batch's codec.
const CODEC: usize = 22;

#[test]
fn a_compressed_batch_stays_small_on_disk_and_in_fetches() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    let plain = batch(&events(), None);
    let mut sent = [&plain[..61], &zstd::bulk::compress(&plain[61..], 3).unwrap()].concat();
    let length = sent.len() as u32 - 12;
    sent[8..12].copy_from_slice(&length.to_be_bytes());
    assert_eq!(wire.produce("t", with_producer(&sent, ZSTD, 0, 0)), Ok(0));
    node.kill();
    node.start_again();

    let mut wire = Wire::connect(&node);
    assert!(stored_bytes(&node, "t") < 2 * sent.len() as u64);
    assert!(fetch_all(&mut wire, 12).len() < 2 * sent.len());
    let records = |batch: &[u8]| kafka::records::decode(batch, 1 << 20).unwrap().records;
    for (setting, version, codec) in
        [("producer", 12, ZSTD), ("producer", 9, 0), ("gzip", 4, 1), ("uncompressed", 12, 0)]
    {
        wire.set_config("t", "compression.type", setting);
        let fetched = fetch_all(&mut wire, version);
        assert_eq!((fetched[CODEC], records(&fetched)), (codec, records(&plain)), "{setting}");
    }
    node.cli(&["stream", "compact", "t"]);
    assert!(snapshot_bytes(&node) < plain.len() as u64 / 5);
    wire.produce("t", with_producer(&sent, ZSTD, 1, 0)).unwrap();
    assert!(stored_bytes(&node, "t") > plain.len() as u64);
}

#[test]
fn a_pull_of_a_compressed_stream_is_limited_by_its_uncompressed_size() {
    // The older half is read from disk.
    let (_directory, node, _) = start(&[SMALL_FILES, &["--knob", "tail_bytes_max=16384"]].concat());
    node.cli(&["stream", "compress", "t", "zstd"]);
    run(async {
        let client = node.client().await;
        let stream = client.find_stream("t").await.unwrap().unwrap();
        for _ in 0..30 {
            commit(&client, stream, &events()).await;
        }
        let from = PullFrom::after(vec![stream], Version::ZERO).bytes_max(100_000);
        let mut reader = client.handle().reader(from).await.unwrap();
        for _ in 0..30 {
            let batches = reader.next(Version::ZERO).await.unwrap().batches;
            let records = batches.iter().flat_map(|batch| batch.records().unwrap());
            assert!(records.map(|of| of.record).eq(events()));
        }
    });
    assert!(stored_bytes(&node, "t") < 200_000);
}

/// About 70 KB.
fn events() -> Vec<Record> {
    Vec::from_iter((0..300).map(|id| Record::put(id.to_string(), format!("{id:200}"))))
}

fn fetch_all(wire: &mut Wire, version: i16) -> Bytes {
    let mut request = fetch_request("t", 0);
    request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
    wire.call_at(version, &request).responses.remove(0).partitions.remove(0).records.unwrap()
}

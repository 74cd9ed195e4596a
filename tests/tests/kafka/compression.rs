//! Compression on disk, in fetches and in pulls.

use bytes::{Buf, Bytes};
use client::PullFrom;
use common::Version;
use common::record::{Record, decode_records};
use tests::{Node, SMALL_FILES, run};

use crate::kafka::wire::{Wire, batch, fetch_request, with_producer};
use crate::kafka::{commit, snapshot_bytes, start, stored_bytes, wait_until};

pub(crate) const ZSTD: u8 = 4;
/// The offset of a batch's codec.
const CODEC: usize = 22;

#[test]
fn a_compressed_batch_stays_small_on_disk_and_in_fetches() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    let plain = batch(&events(), None);
    let sent = compressed(&plain);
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
fn recent_batches_are_fetched_as_produced_from_any_offset_and_under_any_limit() {
    fetch_as_produced(&["--knob", "kafka_block_bytes_min=0"], |_| {});
}

#[test]
fn stored_batches_are_fetched_as_produced_after_a_restart() {
    fetch_as_produced(&[], |node| {
        node.kill();
        node.start_again();
        let pulled = node.cli(&["pull", "t"]).json();
        assert_eq!((pulled.len(), &pulled[302]["key"]), (903, &"1".into()));
    });
}

fn fetch_as_produced(options: &[&str], before_fetch: impl FnOnce(&mut Node)) {
    let (_directory, mut node, mut wire) = start(&[SMALL_FILES, options].concat());
    let sent = compressed(&batch(&events(), None));
    for producer in 0..3 {
        wire.produce("t", with_producer(&sent, ZSTD, producer, 0)).unwrap();
        node.cli(&["append", "t", "native"]);
    }
    before_fetch(&mut node);
    let mut wire = Wire::connect(&node);
    let verbatim_count =
        |batches: &[Bytes]| batches.iter().filter(|of| of[61..] == sent[61..]).count();
    let values = |batches: &[Bytes]| {
        Vec::from_iter(batches.iter().flat_map(records_of).map(|record| record.value))
    };
    let round = events().into_iter().map(|record| record.value).chain(["native".into()]);
    let expected = Vec::from_iter(round.cycle().take(903));
    for (offset, bytes_max, count) in [
        (0, 1 << 20, 3),
        (0, sent.len(), 3),
        (7, 1 << 20, 2),
        (7, 5000, 2),
        (600, sent.len() - 1, 0),
    ] {
        let batches = fetch_from(&mut wire, offset, bytes_max);
        assert_eq!(verbatim_count(&batches), count, "{offset}, {bytes_max}");
        assert_eq!(values(&batches), expected[offset..], "{offset}, {bytes_max}");
    }
    for (name, changed, default) in [
        ("message.timestamp.type", "LogAppendTime", "CreateTime"),
        ("millrace.commit.version.header", "true", "false"),
        ("compression.type", "gzip", "producer"),
    ] {
        wire.set_config("t", name, changed);
        assert_eq!(verbatim_count(&fetch_from(&mut wire, 0, 1 << 20)), 0, "{name}");
        wire.set_config("t", name, default);
    }
}

#[test]
fn cached_batches_do_not_starve_a_partition_with_an_oversized_record() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    node.cli(&["stream", "create", "large"]);
    node.cli(&["append", "large", "above the limit of one byte"]);
    wire.produce("t", with_producer(&compressed(&batch(&events(), None)), ZSTD, 0, 0)).unwrap();
    let mut request = fetch_request("large", 0);
    request.topics.extend(fetch_request("t", 0).topics);
    request.topics[1].partitions[0].partition_max_bytes = i32::MAX;
    let first = wire.call(&request).responses.remove(0).partitions.remove(0);
    assert_eq!(records_of(&first.records.unwrap()).len(), 1);
}

#[test]
fn the_cache_does_not_return_compacted_records() {
    let (_directory, node, mut wire) = start(SMALL_FILES);
    let sent = compressed(&batch(&events(), None));
    for producer in 0..2 {
        wire.produce("t", with_producer(&sent, ZSTD, producer, 0)).unwrap();
    }
    assert_eq!(fetch_all(&mut wire, 12).get_u64(), 0);
    node.cli(&["stream", "compact", "t"]);
    wait_until(|| fetch_all(&mut wire, 12).try_get_u64() == Ok(300));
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

/// The batches up to the partition's end, which must be consecutive and within the limit.
fn fetch_from(wire: &mut Wire, mut offset: usize, bytes_max: usize) -> Vec<Bytes> {
    let mut batches = Vec::new();
    loop {
        let mut request = fetch_request("t", offset as i64);
        request.topics[0].partitions[0].partition_max_bytes = bytes_max as i32;
        let data = wire.call(&request).responses.remove(0).partitions.remove(0);
        let mut rest = data.records.unwrap();
        assert!((1..=bytes_max).contains(&rest.len()), "{} bytes at {offset}", rest.len());
        while !rest.is_empty() {
            let batch = rest.split_to(12 + (&rest[8..]).get_u32() as usize);
            assert_eq!((&batch[..]).get_u64(), offset as u64);
            offset += records_of(&batch).len();
            batches.push(batch);
        }
        if offset as i64 == data.high_watermark {
            return batches;
        }
    }
}

fn records_of(batch: &Bytes) -> Vec<Record> {
    decode_records(&kafka::records::decode(batch, 1 << 20).unwrap().records).unwrap()
}

/// At another level than the gateway's. The attributes and the checksum are not set.
pub(crate) fn compressed(plain: &[u8]) -> Vec<u8> {
    let mut batch = [&plain[..61], &zstd::bulk::compress(&plain[61..], 9).unwrap()].concat();
    let length = batch.len() as u32 - 12;
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch
}

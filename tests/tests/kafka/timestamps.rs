//! Lookups by timestamp are exact for unordered and future times, before and after a compaction.

use common::record::Record;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};

use crate::kafka::start;
use crate::kafka::wire::{Wire, batch};

const YEAR_2100_MS: i64 = 4_102_444_800_000;

#[test]
fn a_lookup_returns_the_first_record_at_or_after_the_timestamp() {
    let (_directory, node, mut wire) = start(&[]);
    // 20 MB, which makes several snapshot chunks. Two records in a row share a key.
    let mut records = Vec::from_iter((0..100).map(|offset| produce(&mut wire, offset)));
    assert_lookups(&mut wire, &records);

    node.cli(&["stream", "compact", "t"]);
    records.retain(|(offset, _)| offset % 2 == 1);
    records.extend((100..110).map(|offset| produce(&mut wire, offset)));
    assert_lookups(&mut wire, &records);

    node.cli(&["stream", "compact", "t"]);
    records.retain(|(offset, _)| offset % 2 == 1);
    assert_lookups(&mut wire, &records);
}

/// Returns the offset and the timestamp.
fn produce(wire: &mut Wire, offset: i64) -> (i64, i64) {
    let ms = YEAR_2100_MS + offset + offset * 7 % 13;
    let put = Record::put((offset / 2).to_string(), vec![0; 200_000]);
    let record = Record { event_time_us: Some(ms * 1000), ..put };
    (wire.produce("t", batch(&[record], None)).unwrap(), ms)
}

fn assert_lookups(wire: &mut Wire, records: &[(i64, i64)]) {
    for timestamp in [0, i64::MAX].into_iter().chain((YEAR_2100_MS..).step_by(3).take(42)) {
        let partitions = vec![message!(ListOffsetsPartition { timestamp })];
        let topics = vec![message!(ListOffsetsTopic { name: string("t"), partitions })];
        let response = wire.call(&message!(ListOffsetsRequest { topics }));
        let found = &response.topics[0].partitions[0];
        let expected = records.iter().find(|(_, ms)| *ms >= timestamp).unwrap_or(&(-1, -1));
        assert_eq!((found.error_code, &(found.offset, found.timestamp)), (0, expected));
    }
}

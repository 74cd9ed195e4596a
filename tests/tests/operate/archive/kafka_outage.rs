//! A Kafka consumer with partitions on the disk and in a bucket that is down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use common::record::Record;
use tests::RegisterServer;
use tests::faulty_s3::{self, Fault};

use super::s3::LOCATION;
use super::*;
use crate::kafka::wire::{Wire, batch, fetch_request};

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn a_bucket_that_refuses_requests_spares_the_partitions_on_the_disk() {
    check_outage(|is_down| {
        is_down.load(Ordering::Relaxed).then_some(Fault::Refuse(503, "SlowDown"))
    });
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn a_bucket_that_hangs_spares_the_partitions_on_the_disk() {
    check_outage(|is_down| {
        wait_until(|| !is_down.load(Ordering::Relaxed));
        None
    });
}

fn check_outage(fault: fn(&AtomicBool) -> Option<Fault>) {
    let scratch = Scratch::new();
    let server = RegisterServer::s3();
    let is_down = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_down);
    let endpoint = faulty_s3::start(server.port(), move |_| fault(&seen));
    let options =
        ["--archive", LOCATION, "--s3-endpoint", &endpoint, BUDGET, "--kafka=127.0.0.1:0"];
    let mut node = scratch.start("old", &options);
    node.cli(&["stream", "create", "recent"]);
    node.cli(&["stream", "create", "compacted"]);
    assert_eq!(
        Wire::connect(&node).produce("compacted", batch(&[Record::put("k", "v")], None)),
        Ok(0)
    );
    node.cli(&["stream", "compact", "compacted"]);
    let history = run(async { History::create(&node.client().await, 4 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    is_down.store(true, Ordering::Relaxed);
    node.kill();
    node.start_again();

    // They need a pull that `recent` can share, an index lookup and a snapshot.
    let cold = [("a", 0), ("b", 1), ("compacted", 0)];
    let mut wire = Wire::connect(&node);
    for offset in 0..30 {
        assert_eq!(wire.produce("recent", batch(&[Record::append("x")], None)), Ok(offset));
        let all = [&cold[..], &[("recent", offset)]].concat();
        wait_until(|| fetch_last(&mut wire, &all).expect("it is on the disk") == Some(offset));
    }
    wait_until(|| fetch_last(&mut wire, &cold[..1]).is_err());
    is_down.store(false, Ordering::Relaxed);
    for (topic, offset) in cold {
        wait_until(|| fetch_last(&mut wire, &[(topic, offset)]) == Ok(Some(offset)));
    }
}

/// Fetches all positions together. Returns the first offset or the error code that the last one gets.
fn fetch_last(wire: &mut Wire, positions: &[(&str, i64)]) -> Result<Option<i64>, i16> {
    let topics = positions.iter().flat_map(|(topic, offset)| fetch_request(topic, *offset).topics);
    let request = fetch_request("", 0).with_topics(topics.collect()).with_max_wait_ms(100);
    let data = wire.call(&request).responses.pop().unwrap().partitions.remove(0);
    if data.error_code != 0 {
        return Err(data.error_code);
    }
    Ok(data.records.unwrap().first_chunk().copied().map(i64::from_be_bytes))
}

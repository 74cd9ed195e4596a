//! Timeouts and delays go on after a restart.

use std::time::Duration;

use common::ages::VersionAges;
use common::record::Record;
use common::{Time, Version};
use kafka_protocol::ResponseError as Kafka;
use tests::{Node, SMALL_FILES, run};

use crate::kafka::transaction::{HOUR_MS, Open};
use crate::kafka::wire::{Wire, batch};
use crate::kafka::{start, wait_until};

#[test]
fn a_transaction_times_out_by_its_age_before_the_restart() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    let open = Open::begin(&mut wire, HOUR_MS);
    let old = latest_version(&node);
    let mut wire = restart_hours_after(&mut node, old);
    let fenced = Err(Kafka::InvalidProducerEpoch.code());
    wait_until(|| open.produce(&mut wire, 0, Record::append("v")) == fenced);
}

#[test]
fn only_the_records_that_have_reached_the_compaction_lag_are_compacted() {
    let (_directory, mut node, mut wire) = start(SMALL_FILES);
    wire.set_config("t", "cleanup.policy", "compact");
    for name in ["min.compaction.lag.ms", "max.compaction.lag.ms"] {
        wire.set_config("t", name, &HOUR_MS.to_string());
    }
    let twice = |key| batch(&[Record::put(key, "1"), Record::put(key, "2")], None);
    assert_eq!(wire.produce("t", twice("old")), Ok(0));
    let old = latest_version(&node);
    assert_eq!(wire.produce("t", twice("new")), Ok(2));
    let mut wire = restart_hours_after(&mut node, old);
    wait_until(|| node.cli(&["stream", "describe", "t"]).one_json()["first_offset"] != 0);
    assert_eq!(Vec::from_iter(wire.read_all("t").iter().map(|(offset, _)| *offset)), [1, 2, 3]);
}

fn latest_version(node: &Node) -> Version {
    run(async { node.client().await.read_version().await.unwrap() })
}

/// As if the node had run for three hours since `old`.
fn restart_hours_after(node: &mut Node, old: Version) -> Wire {
    node.kill();
    let mut ages = VersionAges::default();
    ages.observe(Time::ZERO, old);
    ages.observe(Time::ZERO.plus(Duration::from_hours(3)), old);
    std::fs::write(node.directory().join("ages"), ages.encode()).unwrap();
    node.start_again();
    Wire::connect(node)
}

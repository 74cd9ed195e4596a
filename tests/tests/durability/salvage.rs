//! Salvage of damaged logs whose oldest records are only in the archive.

use std::fs;

use serde_json::json;
use tests::corrupt;

use crate::durability::deployment::{Deployment, Stop};
use crate::durability::model::{ALL, BULK, Model};

const OPTIONS: &[&str] = &["--archive=history", "--archive-interval=200ms"];
const KNOBS: &[&str] = &["tail_bytes_max=65_536", "condense_ms=20"];
/// By node. The third evicts nothing.
const BUDGETS: [&[&str]; 3] = [&["--disk-budget=512KiB"], &["--disk-budget=1MiB"], &[]];
const DAMAGED: &str = "the damaged record";

#[test]
fn a_standalone_node_keeps_its_evicted_history() {
    damage_and_salvage(1);
}

#[test]
fn replicas_that_have_evicted_different_amounts_keep_their_history() {
    damage_and_salvage(2);
}

#[test]
fn a_rollback_keeps_the_evicted_history() {
    let (nodes, model) = &mut start_evicted(1);
    nodes.stop_all(Stop::Clean);
    nodes.recover(&["--rolled-back"]).unwrap();
    nodes.start_all().unwrap();
    model.check(nodes).unwrap();
}

fn damage_and_salvage(replicas: u64) {
    let (nodes, model) = &mut start_evicted(replicas);
    nodes.stop_all(Stop::Clean);
    // Without a budget, the damaged record stays on the disks.
    nodes.start_all().unwrap();
    nodes.cli(&["stream", "create", "other"]).unwrap();
    nodes.cli(&["append", "other", DAMAGED]).unwrap();
    model.write(nodes, ALL, 2).unwrap();
    nodes.stop_all(Stop::Clean);
    let damaged = nodes.nodes().into_iter().filter(|id| corrupt(&nodes.directory(*id), DAMAGED));
    assert_eq!(damaged.count() as u64, replicas);

    let [archive, away] = ["history", "away"].map(|name| nodes.root().join(name));
    fs::rename(&archive, &away).unwrap();
    let report = nodes.recover(&["--accept-loss", "-o=json"]).unwrap().one_json();
    fs::rename(&away, &archive).unwrap();
    let streams = report["streams"].as_array().unwrap();
    let with_loss = streams.iter().filter(|stream| stream["lost"] != json!([]));
    assert!(with_loss.map(|stream| &stream["name"]).eq(["other"]), "{report}");

    nodes.verify();
    nodes.start_all().unwrap();
    model.write(nodes, ALL, 2).unwrap();
    model.assert_exact(nodes);
}

/// One stream is trimmed within its evicted records.
fn start_evicted(replicas: u64) -> (Deployment, Model) {
    let mut nodes = Deployment::new(replicas);
    nodes.options = OPTIONS;
    nodes.knobs = KNOBS;
    for (id, budget) in nodes.nodes().into_iter().zip(BUDGETS) {
        nodes.start(id, budget);
    }
    nodes.wait_until_settled().unwrap();
    let mut model = Model::create(&mut nodes);
    model.write(&mut nodes, ALL, 200).unwrap();
    let has_evicted = |nodes: &mut Deployment| {
        Ok(nodes.status(1)?["archive"]["evicted_bytes"].as_u64() > Some(0))
    };
    nodes.wait_until("records are evicted", has_evicted).unwrap();
    model.trim(&mut nodes, BULK, 198);
    (nodes, model)
}

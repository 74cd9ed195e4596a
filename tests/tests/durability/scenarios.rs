//! Cases that depend on a particular sequence of restarts, which the damage table does not have.

use tests::{Place, segment_path};

use crate::durability::deployment::{Deployment, Stop, remove};
use crate::durability::layout::Layout;
use crate::durability::model::{ALL, KEPT, Model};
use crate::durability::outcome::{assert_replica_repairs, single_node_rolled_back};

fn started(replicas: u64, knobs: &'static [&'static str]) -> (Deployment, Model) {
    let mut nodes = Deployment::new(replicas);
    nodes.knobs = knobs;
    nodes.start_all().unwrap();
    let mut model = Model::create(&mut nodes);
    model.write(&mut nodes, ALL, 3).unwrap();
    (nodes, model)
}

#[test]
fn verify_finds_nothing_in_a_log_that_caught_up_after_restarts() {
    let (nodes, model) = &mut started(2, &[]);
    // Node 2 holds no copy of "events", so it has records to copy only in the second round.
    for streams in [&["events"], KEPT, &["events"]] {
        nodes.stop(&[2], Stop::Clean);
        nodes.wait_until_settled().unwrap();
        model.write(nodes, streams, 10).unwrap();
        nodes.start_all().unwrap();
        // Keeps the new segment from being recycled before it is verified.
        model.write(nodes, KEPT, 1).unwrap();
    }
    nodes.stop_all(Stop::Clean);
    nodes.verify();
    nodes.start(2, &["--verify"]);
    nodes.start_all().unwrap();
    model.assert_exact(nodes);
}

#[test]
fn a_consumer_skips_nothing_after_a_backup_is_restored() {
    let (nodes, model) = &mut started(1, &[]);
    nodes.stop_all(Stop::Clean);
    let backup = nodes.save();
    // Versions jump at each start, so the lost history ends well above the backup's next epoch.
    for _ in 0..3 {
        nodes.start_all().unwrap();
        model.write(nodes, ALL, 1).unwrap();
        nodes.stop_all(Stop::Clean);
    }
    single_node_rolled_back(&mut Deployment::restore(1, backup.path()), model);
}

/// The lost segment has the last records of every stream, so no gap in the offsets reveals the loss.
#[test]
fn a_replica_that_rejoins_without_a_sealed_segment_serves_no_short_pull() {
    let (nodes, model) = &mut started(3, &["condense_ms=0"]);
    nodes.stop(&[2], Stop::Clean);
    nodes.start_all().unwrap();
    let version = model.write(nodes, ALL, 3).unwrap();
    nodes.stop(&[2], Stop::Clean);
    nodes.start_all().unwrap();
    nodes.stop(&[2], Stop::Clean);
    let directory = nodes.directory(2);
    remove(&segment_path(&directory, Layout::read(&directory).frame(version).segment));

    nodes.start(2, &[]);
    model.check(nodes).unwrap();
    nodes.wait_until_settled().unwrap();
    // Each pull chooses its replica.
    for _ in 0..5 {
        model.check(nodes).unwrap();
    }
    model.write(nodes, ALL, 3).unwrap();
    nodes.wait_until_settled().unwrap();
    nodes.stop(&[1, 3], Stop::Clean);
    nodes.wait_until_settled().unwrap();
    model.assert_exact(nodes);
}

/// No later frame proves that the commit was durable, so the corrupt copy looks like a torn write.
#[test]
fn the_last_commit_survives_a_corrupt_copy_on_any_node() {
    let (nodes, model) = &mut started(3, &["heartbeat_ms=4000"]);
    for victim in nodes.nodes() {
        let directory = nodes.directory(victim);
        // Repeated if a heartbeat follows the commit.
        let crash = |nodes: &mut Deployment| {
            nodes.start_all()?;
            let version = model.write(nodes, KEPT, 1)?;
            nodes.stop_all(Stop::Kill);
            Ok(Layout::read(&directory).last_version() == version)
        };
        nodes.wait_until("the log ends with a commit", crash).unwrap();
        Layout::read(&directory).frame(model.last_version()).flip_a_bit(&directory, Place::Body);
        assert_replica_repairs(nodes, model, victim);
    }
}

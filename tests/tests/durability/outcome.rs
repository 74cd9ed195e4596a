//! What must happen when a damaged deployment starts. Each check returns the permitted outcome that it saw.

use std::fs;

use crate::durability::damage::{Damage, Target};
use crate::durability::deployment::{Deployment, Failure, Stop, assert_error, error_name};
use crate::durability::layout::{changes, holds_frames, tree};
use crate::durability::model::{ALL, Model, Record, assert_records, pull, records};
use crate::durability::template::Template;

/// Prefixes of the halt reasons that name damage.
const DAMAGE_HALTS: &[&str] = &["corrupt_", "foreign_", "identity_", "log_", "register_"];
const USAGE_EXIT_CODE: i32 = 2;

pub(crate) fn check(
    template: &Template,
    nodes: &mut Deployment,
    target: Target,
    damage: Damage,
) -> String {
    let model = &mut template.model.clone();
    let outcome = match (nodes.replicas, target, damage) {
        (_, Target::Register, _) => register_damaged(nodes, model),
        (2.., ..) => {
            assert_replica_repairs(nodes, model, template.victim);
            "repaired".to_owned()
        }
        (_, Target::DataDirectory, Damage::Deleted) => {
            nodes.start_all().unwrap();
            assert_error(pull(nodes, ALL[0], 0).map(drop), "unknown_stream");
            "started as a new node".to_owned()
        }
        // Within one run only log/ changes, so rolling it back is a rollback of the whole directory.
        (_, Target::DataDirectory, _) | (_, Target::LogDirectory, Damage::RolledBack) => {
            single_node_rolled_back(nodes, model)
        }
        _ => single_node_damaged(template, nodes, target),
    };
    nodes.stop_all(Stop::Kill);
    outcome
}

/// Starts a stopped cluster with one damaged node. Clients must not notice, and the node must repair itself.
pub(crate) fn assert_replica_repairs(nodes: &mut Deployment, model: &mut Model, victim: u64) {
    let healthy: Vec<u64> = nodes.nodes().into_iter().filter(|id| *id != victim).collect();
    // The healthy nodes start first: one that missed the recovery would be a second fault.
    healthy.iter().for_each(|id| nodes.start(*id, &[]));
    for id in &healthy {
        nodes
            .wait_until("a healthy node answers", |nodes| Ok(!nodes.status(*id)?.is_null()))
            .unwrap();
    }
    // Pulls may never read the victim's copy of a corrupt block, so a scrub has to find it.
    nodes.start(victim, &["--knob", "scrub_rest_ms=500"]);
    nodes.wait_until_serving().expect("no node halts");
    read_and_append(nodes, model).expect("the cluster serves with a damaged node");
    nodes.wait_until_settled().unwrap();
    let is_scrubbed = |nodes: &mut Deployment| {
        let log = &nodes.status(victim)?["log"];
        Ok(log["scrub"]["last"]["damaged"] == 0 && log["damage"]["damaged"] == 0)
    };
    nodes.wait_until("a scrub of the damaged node finds nothing", is_scrubbed).unwrap();
    // Each of the victim's streams is pulled once while the victim has its only copy.
    for others in healthy.chunks(nodes.replicas as usize - 1) {
        nodes.start_all().unwrap();
        nodes.stop(others, Stop::Clean);
        nodes.wait_until_settled().unwrap();
        model.check(nodes).expect("the repaired node serves its copy");
    }
}

fn register_damaged(nodes: &mut Deployment, model: &mut Model) -> String {
    let reason = match serve(nodes, model) {
        Err(Failure::Halted(id)) => take_damage_halt(nodes, id),
        other => return other.map(|()| "served".to_owned()).unwrap(),
    };
    recover_without_changes(nodes, &["--dry-run"]).unwrap();
    nodes.recover(&[]).unwrap();
    serve(nodes, model).expect("everything is served with the rebuilt register");
    format!("halted with {reason}, recovered")
}

fn single_node_damaged(template: &Template, nodes: &mut Deployment, target: Target) -> String {
    let model = &mut template.model.clone();
    let log = nodes.directory(1).join("log");
    let before = tree(&log);
    let reason = match serve(nodes, model) {
        Ok(()) => return "served".to_owned(),
        Err(Failure::Halted(id)) => take_damage_halt(nodes, id),
        failed => {
            assert_error(failed, "corrupt");
            return "pull failed with corrupt".to_owned();
        }
    };
    let mut changed = changes(&log, &before);
    changed.retain(|path| before.get(path).is_some_and(|bytes| holds_frames(path, bytes)));
    assert!(changed.is_empty(), "the node halted with {reason} but changed {changed:?}");
    if target == Target::Identity {
        let name = "node-1/identity";
        fs::copy(template.data.path().join(name), nodes.root().join(name)).unwrap();
        serve(nodes, model).expect("everything is served with the original identity");
        return format!("halted with {reason}");
    }
    accept_loss(nodes, model, &reason)
}

/// A consistent rollback need not be detected, but it must not make a consumer skip records.
pub(crate) fn single_node_rolled_back(nodes: &mut Deployment, model: &Model) -> String {
    match nodes.start_all() {
        Err(Failure::Halted(id)) => {
            let reason = take_damage_halt(nodes, id);
            accept_loss(nodes, model, &reason)
        }
        started => {
            started.unwrap();
            let left = assert_continues_after_loss(nodes, model);
            assert!(left > 0, "the records of the earlier copy are gone");
            format!("served the {left} records of the earlier copy")
        }
    }
}

fn accept_loss(nodes: &mut Deployment, model: &Model, reason: &str) -> String {
    let Err(Failure::Command(_, refusal)) = recover_without_changes(nodes, &[]) else {
        panic!("after {reason}, cluster recover succeeded without --accept-loss");
    };
    let is_refusal =
        refusal.code != Some(USAGE_EXIT_CODE) || refusal.stderr.contains("--accept-loss");
    assert!(is_refusal, "after {reason}, cluster recover: {}", refusal.stderr);
    recover_without_changes(nodes, &["--accept-loss", "--dry-run"]).unwrap();
    nodes.recover(&["--accept-loss"]).unwrap();
    nodes.start_all().expect("the node starts once the loss is accepted");
    let left = assert_continues_after_loss(nodes, model);
    format!("halted with {reason}, {left} records left after --accept-loss")
}

/// Asserts that the remaining records are genuine, that appends work, and that a consumer that resumes from
/// the lost history gets the new records or an error. Returns the number of remaining records.
fn assert_continues_after_loss(nodes: &mut Deployment, model: &Model) -> usize {
    let catalog = nodes.cli(&["stream", "list"]).unwrap();
    let mut left = 0;
    for name in ALL {
        if !catalog.iter().any(|stream| stream["name"] == *name) {
            nodes.cli(&["stream", "create", name]).unwrap();
        }
        let mut expected = records(nodes.cli(&["pull", name]).unwrap());
        model.assert_genuine(name, &expected);
        left += expected.len();
        let new = Record::appended("new", &nodes.cli(&["append", name, "new"]).unwrap()[0]);
        assert!(expected.iter().all(|old| old.offset < new.offset), "{name}: offset of {new:?}");
        expected.push(new.clone());
        assert_records(name, &records(nodes.cli(&["pull", name]).unwrap()), &expected);
        match pull(nodes, name, model.last_version()) {
            Err(Failure::Command(_, ended)) => {
                assert!(error_name(&ended.stderr).is_some(), "{ended:?}")
            }
            resumed => assert_records("a resuming consumer", &resumed.unwrap(), &[new]),
        }
    }
    left
}

fn recover_without_changes(nodes: &mut Deployment, options: &[&str]) -> Result<(), Failure> {
    let before = tree(nodes.root());
    let result = nodes.recover(options);
    let changed = changes(nodes.root(), &before);
    assert!(changed.is_empty(), "cluster recover {options:?} changed {changed:?}: {result:?}");
    result.map(drop)
}

fn take_damage_halt(nodes: &mut Deployment, id: u64) -> String {
    let reason = nodes.take_halt(id);
    let names_damage = DAMAGE_HALTS.iter().any(|prefix| reason.starts_with(prefix));
    assert!(names_damage, "node {id} halted with {reason}, which does not name the damage");
    reason
}

fn serve(nodes: &mut Deployment, model: &mut Model) -> Result<(), Failure> {
    nodes.start_all()?;
    read_and_append(nodes, model)?;
    model.check(nodes)
}

fn read_and_append(nodes: &mut Deployment, model: &mut Model) -> Result<(), Failure> {
    model.check(nodes)?;
    model.write(nodes, ALL, 2).map(drop)
}

//! Streams that have moved to a log server survive damage to its history files, and offline tools read them.

use std::fs;
use std::path::PathBuf;

use common::StreamId;
use common::disk::File;
use common::membership::SlotId;
use common::placement::Placement;
use tests::binary;

use crate::durability::deployment::{Deployment, Stop, remove};
use crate::durability::layout::{Layout, Location, PAGE_BYTES};
use crate::durability::model::{ALL, Model};
use crate::durability::template::Template;

/// The node that gains two of the user streams.
const RECEIVER: u64 = 2;

/// Three stopped nodes after a change of replication from 2 to 3.
pub(crate) fn prepare(stop: Stop) -> (Deployment, Model) {
    let template = Template::prepare(binary(), 2, Stop::Clean);
    let (mut nodes, mut model) = (template.deploy(), template.model);
    nodes.start_all().unwrap();
    nodes.cli(&["cluster", "configure", "--replication", "3", "--wait", "50"]).unwrap();
    nodes.wait_until_settled().unwrap();
    model.write(&mut nodes, ALL, 2).unwrap();
    model.assert_exact(&mut nodes);
    nodes.stop_all(stop);
    (nodes, model)
}

#[test]
fn damage_to_a_history_file_is_found_and_repaired() {
    let (prepared, model) = prepare(Stop::Clean);
    let saved = prepared.save();
    let flip = |bytes: &mut Vec<u8>, at: usize| bytes[at] ^= 0xff;
    for damage in ["block", "trailer", "missing"] {
        let nodes = &mut Deployment::restore(2, saved.path());
        let file = Location::start(largest_history_file(nodes));
        let length = fs::metadata(&file.path).unwrap().len() as usize;
        match damage {
            "block" => file.plus(PAGE_BYTES + 1000).edit(flip),
            "trailer" => file.plus(length - PAGE_BYTES + 20).edit(flip),
            _ => remove(&file.path),
        }
        let directory = nodes.directory(RECEIVER);
        let verified = tests::millrace(&["inspect", "verify", directory.to_str().unwrap()]);
        assert_ne!(verified.code, Some(0), "{damage}: {verified:?}");

        nodes.knobs = &["condense_ms=20", "scrub_rest_ms=500"];
        nodes.start_all().unwrap();
        nodes.wait_until_settled().unwrap();
        let is_intact = |_: &mut _| {
            Ok(logserver::format::inspect::verify(&directory.join("log")).unwrap().is_empty())
        };
        nodes.wait_until(&format!("the {damage} is repaired"), is_intact).unwrap();
        assert_eq!(nodes.logs().contains("log_rebuild"), damage == "missing", "{damage}");
        model.assert_exact(nodes);
    }
}

#[test]
fn the_register_is_rebuilt_and_one_log_alone_is_salvaged_with_its_history() {
    let (nodes, model) = &mut prepare(Stop::Clean);
    nodes.verify();
    let totals = |nodes: &Deployment, id| {
        let reports =
            logserver::format::inspect::streams(&nodes.directory(id).join("log")).unwrap();
        let users = reports.into_iter().filter(|(stream, _)| !stream.is_system());
        Vec::from_iter(users.map(|(stream, of)| (stream, of.live_bytes, of.trimmed_through)))
    };
    assert_eq!([totals(nodes, 2), totals(nodes, 3)], [totals(nodes, 1), totals(nodes, 1)]);

    // Without a register, the cluster file states the placement.
    let definition = nodes.root().join("cluster.toml");
    let text = fs::read_to_string(&definition).unwrap();
    fs::write(definition, text.replace("replication = 2", "replication = 3")).unwrap();
    remove(&nodes.register());
    nodes.recover(&[]).unwrap();
    nodes.start_all().unwrap();
    nodes.wait_until_settled().unwrap();
    model.assert_exact(nodes);
    nodes.stop_all(Stop::Clean);

    [1, 3].into_iter().for_each(|id| remove(&nodes.directory(id).join("log")));
    remove(&nodes.register());
    nodes.recover(&["--accept-loss"]).unwrap();
    nodes.start_all().unwrap();
    model.check(nodes).unwrap();
}

#[test]
fn ids_in_history_files_still_deduplicate_after_a_partial_rebuild() {
    let template = Template::prepare(binary(), 2, Stop::Clean);
    let nodes = &mut template.deploy();
    let before = Placement::new((1..=3).map(|id| (SlotId(id), None::<u8>)), 2);
    let receiver = (1..=3).find(|id| !before.holds(SlotId(*id), StreamId::IDS)).unwrap();
    let layout = Layout::read(&nodes.directory(receiver));
    let last_segment = layout.header(layout.last_version()).path;
    let commit = |nodes: &mut Deployment| {
        let script = format!("id {:032x}\nwrite k", 7);
        nodes.run(nodes.command(&["txn"]), &script).unwrap().json()[0]["version"].as_u64().unwrap()
    };
    nodes.start_all().unwrap();
    let version = commit(nodes);
    nodes.cli(&["cluster", "configure", "--replication", "3", "--wait", "50"]).unwrap();
    nodes.wait_until_settled().unwrap();
    nodes.stop_all(Stop::Clean);

    remove(&last_segment);
    nodes.start_all().unwrap();
    nodes.wait_until_settled().unwrap();
    assert!(nodes.logs().contains("log_rebuild"));
    nodes.stop(&Vec::from_iter((1..=3).filter(|id| *id != receiver)), Stop::Clean);
    nodes.wait_until_settled().unwrap();
    assert_eq!(commit(nodes), version);
}

fn largest_history_file(nodes: &Deployment) -> PathBuf {
    let entries = fs::read_dir(nodes.directory(RECEIVER).join("log")).unwrap().map(Result::unwrap);
    let is_history = |name: &str| File::parse(name).is_some_and(|file| file.is_history());
    let files = entries.filter(|entry| is_history(entry.file_name().to_str().unwrap()));
    files.max_by_key(|entry| entry.metadata().unwrap().len()).unwrap().path()
}

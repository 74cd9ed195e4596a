//! An archive and a log with evictions, as stored in `tests/data/archive` and as an earlier client reads
//! them.

use std::fs;
use std::path::Path;

use tests::copy;

use crate::durability::deployment::{Deployment, Stop, remove};
use crate::durability::fixtures::{EXPECTED_FILE, extract, pack};
use crate::durability::mixed_versions::old_binary;
use crate::durability::model::{ALL, BULK, Model};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/archive");
const BUDGET_BYTES: u64 = 512 << 10;
const OPTIONS: &[&str] = &["--archive=history", "--disk-budget=512KiB", "--archive-interval=200ms"];
const KNOBS: &[&str] = &["tail_bytes_max=65_536", "condense_ms=20", "id_life_versions=5_000_000"];
/// With these, even a few trims are written in meta format 6.
const JOURNAL_KNOBS: &[&str] = &[KNOBS[0], KNOBS[1], KNOBS[2], "journal_trims_min=1"];

#[test]
fn the_first_stored_archive_opens() {
    read_continue_and_restore("archive1-meta4", KNOBS);
}

#[test]
fn the_stored_archive_of_release_0_3_opens() {
    read_continue_and_restore("archive1-0.3.0", KNOBS);
}

#[test]
fn the_stored_archive_of_release_0_3_continues_in_meta_format_6() {
    read_continue_and_restore("archive1-0.3.0", JOURNAL_KNOBS);
}

#[test]
fn the_stored_archive_of_format_2_opens() {
    read_continue_and_restore("archive2", KNOBS);
}

#[test]
fn the_stored_log_with_evictions_in_meta_format_6_opens() {
    let data = extract(&Path::new(FIXTURES).join("archive2-meta6.tar.zst"));
    let nodes = Deployment::restore(1, data.path());
    let formats = ["meta-0", "meta-1"]
        .map(|slot| fs::read(nodes.directory(1).join("log").join(slot)).unwrap()[8]);
    assert_eq!(formats, [6, 6]);
    read_continue_and_restore("archive2-meta6", JOURNAL_KNOBS);
}

fn read_continue_and_restore(name: &str, knobs: &'static [&'static str]) {
    let data = extract(&Path::new(FIXTURES).join(format!("{name}.tar.zst")));
    let mut model: Model =
        serde_json::from_slice(&fs::read(data.path().join(EXPECTED_FILE)).unwrap()).unwrap();
    let nodes = &mut Deployment::restore(1, data.path());
    copy(&data.path().join("history"), &nodes.root().join("history"));
    nodes.verify();
    model.assert_exact(&mut restore(nodes));
    start(nodes, knobs);
    model.assert_exact(nodes);
    assert_ne!(nodes.status(1).unwrap()["archive"]["reads"], 0);
    if !name.starts_with("archive1") {
        let id = nodes.status(1).unwrap()["archive"]["directory_id"].take();
        let mut transfer =
            nodes.command(&["archive", "transfer", "history", "--to", id.as_str().unwrap()]);
        transfer.current_dir(nodes.root());
        nodes.run(transfer, "").unwrap();
    }
    write_and_evict(nodes, &mut model, 30);
    model.assert_exact(&mut destroy_and_restore(nodes));
}

#[test]
#[ignore = "needs an earlier release; run by scripts/upgrade"]
fn an_old_client_reads_a_history_of_twenty_budgets_also_after_a_restore() {
    let nodes = &mut Deployment::new(2);
    start(nodes, KNOBS);
    let mut model = Model::create(nodes);
    write_and_evict(nodes, &mut model, 20 * BUDGET_BYTES / 18_000);
    nodes.client = old_binary();
    model.assert_exact(nodes);
    let restored = &mut destroy_and_restore(nodes);
    restored.client = old_binary();
    model.assert_exact(restored);
}

#[test]
#[ignore = "writes to tests/data"]
fn create() {
    let nodes = &mut Deployment::new(1);
    start(nodes, JOURNAL_KNOBS);
    let mut model = Model::create(nodes);
    model.write_with_header(nodes, "events");
    write_and_evict(nodes, &mut model, 60);
    model.trim(nodes, BULK, 50);
    model.advance_cursor(nodes, "rows", "fast");
    write_and_evict(nodes, &mut model, 10);
    nodes.stop_all(Stop::Kill);
    let data = nodes.save();
    copy(&nodes.root().join("history"), &data.path().join("history"));
    fs::write(data.path().join(EXPECTED_FILE), serde_json::to_vec(&model).unwrap()).unwrap();
    pack(data.path(), &Path::new(FIXTURES).join("new.tar.zst"));
}

fn start(nodes: &mut Deployment, knobs: &'static [&'static str]) {
    nodes.options = OPTIONS;
    nodes.knobs = knobs;
    nodes.start_all().unwrap();
}

fn write_and_evict(nodes: &mut Deployment, model: &mut Model, commit_count: u64) {
    let version = model.write(nodes, ALL, commit_count).unwrap();
    for id in nodes.nodes() {
        let is_evicted = |nodes: &mut Deployment| {
            let archive = nodes.status(id)?["archive"].clone();
            Ok(archive["version"].as_u64() >= Some(version)
                && archive["local_bytes"].as_u64() <= Some(2 * BUDGET_BYTES))
        };
        nodes.wait_until("the records are evicted", is_evicted).unwrap();
    }
}

fn destroy_and_restore(nodes: &mut Deployment) -> Deployment {
    nodes.stop_all(Stop::Kill);
    remove(&nodes.register());
    nodes.nodes().into_iter().for_each(|id| remove(&nodes.directory(id)));
    restore(nodes)
}

/// Returns a node that serves before the history is copied.
fn restore(nodes: &Deployment) -> Deployment {
    let mut restored = Deployment::new(1);
    let mut restore = restored.command(&["restore", "--dir=node-1", "--archive=history"]);
    restore.arg(nodes.root().join("history")).current_dir(restored.root());
    restored.run(restore, "").unwrap();
    start(&mut restored, KNOBS);
    restored
}

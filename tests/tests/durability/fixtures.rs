//! Data directories of earlier releases, stored in `tests/data/upgrade`, open with all their contents.

mod encodings;
mod tables;

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tests::{Node, binary, copy, millrace};

use crate::durability::deployment::{Deployment, Stop, remove};
use crate::durability::layout::Layout;
use crate::durability::model::{ALL, BULK, Model};
use crate::durability::template::Template;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data");
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/upgrade");
pub(crate) const NODE_DIRECTORY: &str = "node";
pub(crate) const EXPECTED_FILE: &str = "expected.json";

#[derive(Serialize, Deserialize)]
struct Expected {
    replicas: u64,
    killed: bool,
    model: Model,
}

#[test]
fn every_stored_directory_opens_and_takes_appends() {
    for archive in archives(Path::new(FOLDER)) {
        let (nodes, model) = &mut unpack(&archive);
        nodes.verify();
        for stop in [Stop::Kill, Stop::Clean] {
            nodes.start_all().unwrap();
            model.assert_exact(nodes);
            let sliced = nodes.cli(&["pull", "events", "--since", "@1"]).unwrap();
            assert!(!sliced.is_empty() && sliced == nodes.cli(&["pull", "events"]).unwrap());
            // More than a segment.
            model.write(nodes, ALL, 10).unwrap();
            model.advance_cursor(nodes, "rows", "fast");
            model.trim(nodes, BULK, 11);
            nodes.stop_all(stop);
        }
        nodes.start_all().unwrap();
        model.assert_exact(nodes);
        nodes.stop_all(Stop::Clean);
        nodes.verify();
        // A repair from the other replicas would hide a log that the new binary cannot read.
        for warning in ["log_rebuild", "corrupt_block", "damaged_time_index"] {
            assert!(!nodes.logs().contains(warning), "an intact log caused {warning}");
        }
    }
}

/// 1d1356f stores them in the same way.
#[test]
fn idempotency_ids_without_an_owner_still_deduplicate() {
    let (nodes, _) = &mut unpack(&Path::new(FOLDER).join("894262b-r1-clean.tar.zst"));
    nodes.start_all().unwrap();
    let stored = nodes.cli(&["pull", "s0"]).unwrap().pop().unwrap();
    let id = BASE64_STANDARD.decode(stored["key_base64"].as_str().unwrap()).unwrap();
    let id = u128::from_be_bytes(id.try_into().unwrap());
    nodes.cli(&["stream", "create", "other"]).unwrap();
    let script = format!("id {id:032x}\nappend other x");
    let refused = nodes.run(nodes.command(&["txn"]), &script).map(drop).unwrap_err();
    assert!(format!("{refused:?}").contains("id_reused"), "{refused:?}");
}

#[test]
#[ignore = "writes to tests/data; run by scripts/upgrade-fixture"]
fn create() {
    let name = new_name();
    let kinds = [(1, Stop::Clean), (1, Stop::Kill), (2, Stop::Kill), (3, Stop::Clean)];
    let prepared = kinds.map(|(replicas, stop)| {
        let Template { model, data, .. } = Template::prepare(binary(), replicas, stop);
        (replicas, stop, model, data)
    });
    let (moved, model) = crate::durability::history::prepare(Stop::Kill);
    for (replicas, stop, model, data) in
        prepared.into_iter().chain([(3, Stop::Kill, model, moved.save())])
    {
        let expected = Expected { replicas, killed: stop == Stop::Kill, model };
        fs::write(data.path().join(EXPECTED_FILE), serde_json::to_vec(&expected).unwrap()).unwrap();
        let stop = format!("{stop:?}").to_lowercase();
        let archive = Path::new(FOLDER).join(format!("{name}-r{replicas}-{stop}.tar.zst"));
        pack(data.path(), &archive);
        unpack(&archive);
    }
}

/// Kills a single node, and stores its directory and `files` in `tests/data/KIND`.
pub(crate) fn store_node(node: &mut Node, kind: &str, files: &[(&str, &[u8])]) {
    node.kill();
    let data = tempfile::tempdir().unwrap();
    let directory = data.path().join(NODE_DIRECTORY);
    copy(node.directory(), &directory);
    for recreated in ["tls", "address"] {
        remove(&directory.join(recreated));
    }
    for (name, content) in files {
        fs::write(data.path().join(name), content).unwrap();
    }
    pack(data.path(), &Path::new(DATA).join(format!("{kind}/{}.tar.zst", new_name())));
}

/// Unpacks each fixture of [`store_node`].
pub(crate) fn stored_nodes(kind: &str) -> impl Iterator<Item = TempDir> {
    archives(&Path::new(DATA).join(kind)).map(|archive| extract(&archive))
}

#[expect(clippy::print_stdout, reason = "names the fixture of a failed test")]
fn archives(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let mut paths =
        Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();
    assert!(!paths.is_empty(), "no fixtures in {}", folder.display());
    paths.into_iter().inspect(|path| println!("{}", path.display()))
}

fn new_name() -> String {
    env::var("MILLRACE_FIXTURE").expect("MILLRACE_FIXTURE names the fixtures")
}

pub(crate) fn pack(directory: &Path, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner"]);
    let tar = tar.args(["-cf", "-", "."]).current_dir(directory).output().unwrap();
    assert!(tar.status.success(), "{}", String::from_utf8_lossy(&tar.stderr));
    let text = String::from_utf8_lossy(&tar.stdout);
    for local in ["-----BEGIN", "file://", env::temp_dir().to_str().unwrap()] {
        assert!(!text.contains(local), "the fixture contains {local:?}");
    }
    fs::write(archive, zstd::encode_all(&tar.stdout[..], 19).unwrap()).unwrap();
}

pub(crate) fn extract(archive: &Path) -> TempDir {
    let data = tempfile::tempdir().unwrap();
    let tar = File::create(data.path().join("data.tar")).unwrap();
    zstd::stream::copy_decode(File::open(archive).unwrap(), tar).unwrap();
    let status =
        Command::new("tar").args(["-xmf", "data.tar"]).current_dir(&data).status().unwrap();
    assert!(status.success(), "tar: {status}");
    data
}

/// Unpacks a fixture and asserts that it has the features that it is meant to cover.
fn unpack(archive: &Path) -> (Deployment, Model) {
    let data = extract(archive);
    let Expected { replicas, killed, model } =
        serde_json::from_slice(&fs::read(data.path().join(EXPECTED_FILE)).unwrap()).unwrap();
    let nodes = Deployment::restore(replicas, data.path());

    assert!(model.has_trims_and_cursors());
    let mut compacted = 0;
    for directory in nodes.nodes().into_iter().map(|id| nodes.directory(id)) {
        let layout = Layout::read(&directory);
        assert!(layout.has_compressed_block(), "no compressed block in {}", directory.display());
        compacted += usize::from(layout.has_compacted_segment());
        let report = millrace(&["inspect", "segments", "-o", "json", directory.to_str().unwrap()]);
        let meta = &report.with_code(0).json()[0]["meta"];
        assert_eq!(meta["clean_shutdown"].is_null(), killed, "{meta}");
    }
    assert!(compacted > 0, "no condensed segment");
    (nodes, model)
}

//! Recovery of two log servers that both hold every stream, and disagree about the end.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use common::NodeId;
use logserver::salvage::Survey;
use serde_json::json;
use tests::{Cluster, Ended, HANG, Roles, Site, TINY_FILES, files, frames, segment_path};

use super::cluster::{kill, recover, recovered, start};
use super::{assert_fails, corrupt, pulled, stream};

const BOTH: &[u64] = &[1, 2];

/// A serving cluster with one record in `orders`.
fn pair(root: &Path) -> Cluster {
    let options = TINY_FILES.iter().map(|option| (*option).to_owned()).collect();
    let site = Site { options, ..Site::loopback(root, 2) };
    let cluster = Cluster::at(root, Roles::all(2), site).started();
    wait_for_both(&cluster);
    let _ = cluster.cli(&["stream", "create", "orders"]).with_code(0);
    append(&cluster, "first");
    cluster
}

fn wait_for_both(cluster: &Cluster) {
    cluster.wait_for(1, "no log is absent", |status| {
        status["serving"] == true && status["plan"]["absent"] == json!([])
    });
}

fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + HANG;
    while !is_so() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the record's version.
fn append(cluster: &Cluster, value: &str) -> u64 {
    let _ = cluster.cli(&["append", "orders", value]).with_code(0);
    let records = cluster.cli(&["pull", "orders"]).with_code(0).json();
    records.iter().rfind(|of| of["value"] == value).unwrap()["version"].as_u64().unwrap()
}

/// A stopped cluster whose n2 is rolled back, within one generation, to before commits that n1 has witnessed.
fn rolled_back(root: &Path) -> (Cluster, Vec<PathBuf>) {
    let mut cluster = pair(root);
    let [one, two] = [1, 2].map(|id| cluster.node_directory(id).join("log"));
    cluster.freeze(2);
    let earlier = files(&two);
    cluster.thaw(2);
    let versions = ["second", "third", "fourth"].map(|value| append(&cluster, value));
    wait_until("the witness", || {
        Survey::read(&one, NodeId(1)).is_ok_and(|log| log.witness_committed.0 >= versions[0])
    });
    cluster.freeze(2);
    let directories = kill(&mut cluster, BOTH);
    fs::remove_dir_all(&two).unwrap();
    fs::create_dir(&two).unwrap();
    earlier.iter().for_each(|(name, bytes)| fs::write(two.join(name), bytes).unwrap());
    (cluster, directories)
}

fn remove_segments(directory: &Path) {
    let log = directory.join("log");
    for name in files(&log).keys().filter(|name| name.starts_with("segment-")) {
        fs::remove_file(log.join(name)).unwrap();
    }
}

fn run_to_halt(cluster: &Cluster, id: u64) -> Ended {
    cluster.run_to_end(id, &["--cluster", cluster.definition().to_str().unwrap()])
}

#[test]
fn the_witness_of_a_damaged_log_exposes_a_rolled_back_replica() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, directories) = rolled_back(root.path());
    remove_segments(&directories[0]);
    cluster.start(1);
    wait_until("n1 to read its log", || cluster.stderr(1).contains("log_damaged"));
    let halted = run_to_halt(&cluster, 2);
    assert_eq!(halted.stdout, "", "n2 has served");
    assert_fails(halted, 70, "log_lost");
    assert_eq!(cluster.wait_for(1, "its status", |_| true)["serving"], false);
    cluster.kill(1);

    assert_fails(recover(&cluster, &directories, &[]), 5, "recover_loss");
    assert_eq!(recovered(&cluster, &directories, &["--accept-loss"])["action"], "salvage");
    start(&mut cluster, BOTH);
    append(&cluster, "new");
    assert_eq!(pulled(cluster.cli(&["pull", "orders"])), ["0:first", "1:new"]);
}

#[test]
fn a_register_is_not_rebuilt_below_a_witness() {
    let root = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(root.path(), Roles::all(2));
    let summary = [root.path().join("summary")];
    let recover_with = |witness_committed: u64| {
        let member = json!({
            "format": 1, "node": 1, "has_meta": true, "locked": 4, "member_of": 4, "published": 4,
            "starts": {"4": 1}, "last": 50_000_100, "known_committed": 0, "streams": {},
            "damage": "no segments", "witness_committed": witness_committed, "witness_epoch": 4,
        });
        let catching_up = json!({
            "format": 1, "node": 2, "has_meta": true, "locked": 4, "member_of": 3, "published": 4,
            "starts": {"4": 1}, "last": 50_000_050, "known_committed": 50_000_050, "streams": {},
        });
        fs::write(&summary[0], json!({"logs": [member, catching_up]}).to_string()).unwrap();
        recover(&cluster, &summary, &[])
    };
    assert_fails(recover_with(u64::MAX), 2, "recover_input");
    assert_fails(recover_with(50_000_100), 5, "recover_loss");
    assert!(!root.path().join("register").exists());
    assert_eq!(recover_with(50_000_050).with_code(0).one_json()["action"], "rebuild_register");
}

#[test]
fn a_forked_log_is_reported_and_set_aside() {
    for is_damaged in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (mut cluster, directories) = rolled_back(root.path());
        start(&mut cluster, &[2]);
        append(&cluster, "new");
        if is_damaged {
            remove_segments(&directories[0]);
            assert_fails(run_to_halt(&cluster, 1), 5, "commits that the other replicas lack");
        } else {
            assert_fails(run_to_halt(&cluster, 1), 70, "forked_history");
        }
        cluster.kill(2);

        let state = |name: &str| {
            let register = fs::read(root.path().join("register")).unwrap();
            (files(&directories[0].join(name)), files(&directories[1].join("log")), register)
        };
        let before = state("log");
        assert_fails(recover(&cluster, &directories, &[]), 5, "recover_loss: [n1]");
        for options in [&["--accept-loss", "--dry-run"][..], &["--accept-loss"]] {
            assert!(state("log") == before);
            assert_eq!(recovered(&cluster, &directories, options)["action"], "set_aside");
        }
        assert!(state("log.damaged-1") == before);
        assert_eq!(recovered(&cluster, &directories, &[])["action"], "none");

        start(&mut cluster, BOTH);
        wait_for_both(&cluster);
        cluster.kill(2);
        append(&cluster, "alone");
        assert_eq!(pulled(cluster.cli(&["pull", "orders"])), ["0:first", "1:new", "2:alone"]);
    }
}

#[test]
fn salvage_reads_an_absent_log_through_its_boundary() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = pair(root.path());
    let directories = [1, 2].map(|id| cluster.node_directory(id));
    let witness = directories[1].join("log/witness");
    let earlier = fs::read(&witness).unwrap();
    let version = append(&cluster, "second");
    cluster.kill(2);
    append(&cluster, "third");
    cluster.kill(1);
    // As if n2 had died before a later frame recorded the commit.
    let frame = frames(&directories[1]).into_iter().find(|of| of.version == version).unwrap();
    let segment = segment_path(&directories[1], frame.segment);
    let mut bytes = fs::read(&segment).unwrap();
    bytes[usize::try_from(frame.end()).unwrap()..].fill(0);
    fs::write(segment, bytes).unwrap();
    fs::write(witness, earlier).unwrap();
    assert_eq!(recovered(&cluster, &directories, &[])["action"], "none");

    assert!(corrupt(&directories[0], "second"));
    let report = recovered(&cluster, &directories, &["--accept-loss"]);
    assert!(report["logs"][1]["known_committed"].as_u64().unwrap() < version, "{report}");
    assert_eq!(stream(&report, "orders")["lost"], json!([]));
    start(&mut cluster, BOTH);
    assert_eq!(pulled(cluster.cli(&["pull", "orders"])), ["0:first", "1:second", "2:third"]);
}

#[test]
fn salvage_leaves_out_the_commits_of_a_fork() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, directories) = rolled_back(root.path());
    start(&mut cluster, &[2]);
    append(&cluster, "new");
    cluster.kill(2);
    assert!(corrupt(&directories[1], "first"));
    assert_eq!(recovered(&cluster, &directories, &["--accept-loss"])["action"], "salvage");
    start(&mut cluster, BOTH);
    assert_eq!(pulled(cluster.cli(&["pull", "orders"])), ["0:first", "1:new"]);
}

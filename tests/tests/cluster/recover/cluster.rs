//! Recovery of three log servers with two replicas of each stream.

use std::fs;
use std::path::{Path, PathBuf};

use client::Transaction;
use common::catalog::Kind;
use common::register::{RegisterOp, RegisterOutcome, RegisterState};
use common::{FENCE_JUMP_VERSIONS, IdempotencyId, StreamId, Version};
use millrace::register::FileRegister;
use serde_json::{Value, json};
use tests::{Cluster, Ended, Roles, Site, TINY_FILES, copy, run};

use super::{assert_fails, assert_verifies, corrupt, pulled, stream};
use crate::cluster::replacement::{ROUNDS, append, create, expect};

const ALL: &[u64] = &[1, 2, 3];

fn filled(root: &Path) -> (Cluster, Vec<StreamId>) {
    let options = TINY_FILES.iter().map(|option| (*option).to_owned()).collect();
    let site = Site { options, ..Site::loopback(root, 3) };
    let cluster = Cluster::at(root, Roles::all(3), site).started();
    let streams = run(async { create(&cluster.client(ALL).await).await });
    append_round(&cluster, ALL, &streams, 0);
    (cluster, streams)
}

/// Appends to every stream, and checks all rounds so far.
fn append_round(cluster: &Cluster, nodes: &[u64], streams: &[StreamId], round: u64) {
    run(async {
        let client = cluster.client(nodes).await;
        append(&client, streams, round * ROUNDS).await;
        expect(&client, streams, (round + 1) * ROUNDS).await;
        client.close().await;
    });
}

pub(super) fn start(cluster: &mut Cluster, nodes: &[u64]) {
    nodes.iter().for_each(|id| cluster.start(*id));
    nodes.iter().for_each(|id| cluster.wait_until_serving(*id));
}

pub(super) fn kill(cluster: &mut Cluster, nodes: &[u64]) -> Vec<PathBuf> {
    nodes.iter().for_each(|id| cluster.kill(*id));
    nodes.iter().map(|id| cluster.node_directory(*id)).collect()
}

pub(super) fn recover(cluster: &Cluster, directories: &[PathBuf], options: &[&str]) -> Ended {
    let definition = cluster.definition();
    super::recover(directories, &[&["--cluster", definition.to_str().unwrap()], options].concat())
}

pub(super) fn recovered(cluster: &Cluster, directories: &[PathBuf], options: &[&str]) -> Value {
    recover(cluster, directories, options).with_code(0).one_json()
}

#[test]
fn a_corrupt_register_halts_and_is_rebuilt_from_summaries_with_a_log_absent() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, streams) = filled(root.path());
    cluster.kill(3);
    append_round(&cluster, &[1, 2], &streams, 1);
    kill(&mut cluster, &[1, 2]);
    fs::write(root.path().join("register"), [7; 999]).unwrap();
    let halted = cluster.run_to_end(1, &["--cluster", cluster.definition().to_str().unwrap()]);
    assert_fails(halted, 5, "corrupt_register");

    let summaries = [1, 2, 3].map(|id| {
        let path = root.path().join(format!("{id}.json"));
        let summary = super::recover(&[cluster.node_directory(id)], &["--dry-run"]);
        fs::write(&path, summary.with_code(0).stdout).unwrap();
        path
    });
    assert_fails(recover(&cluster, &summaries[1..], &[]), 5, "n1 was not given");
    assert_fails(recover(&cluster, &summaries[1..], &["--accept-loss"]), 3, "needs_directory");
    assert_eq!(recovered(&cluster, &summaries, &[])["action"], "rebuild_register");
    start(&mut cluster, ALL);
    append_round(&cluster, ALL, &streams, 2);
    // Only a log server that has caught up lets the cluster go on without another.
    cluster.wait_for(3, "n3 is a log server again", |status| status["plan"]["absent"] == json!([]));
    cluster.kill(1);
    append_round(&cluster, &[2, 3], &streams, 3);
}

#[test]
fn a_replacement_by_a_joined_node_is_stated_or_taken_from_the_logs_when_the_register_is_lost() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, streams) = filled(root.path());
    cluster.start_joining(4);
    cluster.wait_until_serving(4);
    cluster.kill(2);
    let _ = cluster.cli(&["node", "remove", "2", "--wait", "60"]).with_code(0);
    append_round(&cluster, &[1, 3], &streams, 1);
    let directories = kill(&mut cluster, &[1, 3, 4]);
    let register = root.path().join("register");
    let older = fs::read(&register).unwrap();
    fs::remove_file(&register).unwrap();
    assert_fails(recover(&cluster, &directories, &["--replaced", "1=4"]), 3, "recover_placement");
    assert_fails(recover(&cluster, &directories, &["--replaced", "2=3"]), 2, "recover_input");
    assert!(!register.exists());
    // The older register knows the replacement.
    for (round, options) in [(2, &["--replaced", "2=4"][..]), (3, &[]), (4, &[])] {
        if round == 4 {
            fs::remove_file(&register).unwrap();
        }
        assert_eq!(recovered(&cluster, &directories, options)["action"], "rebuild_register");
        cluster.start_joining(4);
        start(&mut cluster, &[1, 3]);
        append_round(&cluster, &[1, 3], &streams, round);
        kill(&mut cluster, &[1, 3, 4]);
        fs::write(&register, &older).unwrap();
    }
    // Logs of earlier releases have no copy of the register.
    let copies = directories.iter().map(|directory| directory.join("log/cluster"));
    copies.chain([register]).for_each(|path| fs::remove_file(path).unwrap());
    assert_fails(recover(&cluster, &directories, &["--accept-loss"]), 3, "recover_placement");
}

#[test]
fn salvage_merges_the_replicas_and_resumes_after_an_interruption() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, streams) = filled(root.path());
    let _ = cluster.cli(&["stream", "create", "orders"]).with_code(0);
    for value in ["first", "second", "third", "fourth"] {
        let _ = cluster.cli(&["append", "orders", value]).with_code(0);
    }
    append_round(&cluster, ALL, &streams, 1);
    let directories = kill(&mut cluster, ALL);
    let holders: Vec<_> = directories.iter().filter(|path| corrupt(path, "second")).collect();
    assert!(corrupt(holders[0], "third") && corrupt(holders[1], "fourth"));
    let register = fs::read(root.path().join("register")).unwrap();
    assert_fails(recover(&cluster, &directories, &[]), 5, "recover_loss");
    let report = recovered(&cluster, &directories, &["--accept-loss"]);
    assert_eq!(stream(&report, "orders")["lost"], json!([{"start": 1, "end": 2}]));

    // The state after a crash before the last exchange.
    fs::write(root.path().join("register"), register).unwrap();
    for (from, to) in [("log", "new"), ("log.damaged-1", "log"), ("new", "log.damaged-1")] {
        fs::rename(directories[2].join(from), directories[2].join(to)).unwrap();
    }
    assert_fails(recover(&cluster, &directories, &[]), 5, "recover_interrupted");
    let report = recovered(&cluster, &directories, &["--accept-loss"]);
    assert_eq!(report["incomplete"], json!([]));
    directories.iter().for_each(|directory| assert_verifies(directory));

    start(&mut cluster, ALL);
    append_round(&cluster, ALL, &streams, 2);
    let _ = cluster.cli(&["append", "orders", "new"]).with_code(0);
    assert_eq!(pulled(cluster.cli(&["pull", "orders"])), ["2:third", "3:fourth", "4:new"]);
}

#[test]
fn a_rollback_keeps_ids_and_refuses_the_lost_versions() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, streams) = filled(root.path());
    let commit = |cluster: &Cluster, id| {
        run(async {
            let client = cluster.client(ALL).await;
            let mut transaction = Transaction::new();
            let stream =
                client.handle().ensure_of_kind("orders".to_owned(), Kind::Plain).await.unwrap();
            transaction.append(stream, format!("{id}")).idempotency_id(IdempotencyId([id; 16]));
            client.commit(transaction).await.unwrap().position.version
        })
    };
    let kept = commit(&cluster, 1);
    let (directories, register) = (kill(&mut cluster, ALL), root.path().join("register"));
    directories.iter().for_each(|path| copy(path, &path.with_extension("copy")));
    let older = fs::read(&register).unwrap();
    start(&mut cluster, ALL);
    let mut lost = commit(&cluster, 2);
    kill(&mut cluster, ALL);

    for has_register in [false, true] {
        for path in &directories {
            fs::remove_dir_all(path).unwrap();
            copy(&path.with_extension("copy"), path);
        }
        assert_fails(recover(&cluster, &directories, &["--rolled-back"]), 5, "from one moment");
        fs::remove_file(&register).unwrap();
        if has_register {
            fs::write(&register, &older).unwrap();
            // The versions that a first run skips must not expire the ids.
            recovered(&cluster, &directories, &["--rolled-back"]);
        }
        assert_eq!(recovered(&cluster, &directories, &["--rolled-back"])["action"], "salvage");
        directories.iter().for_each(|directory| assert_verifies(directory));
        start(&mut cluster, ALL);
        let from =
            |version: Version| cluster.cli(&["pull", "orders", &format!("--from={}", version.0)]);
        assert_fails(from(lost), 3, "abandoned_version");
        assert_eq!(commit(&cluster, 1), kept);
        lost = commit(&cluster, 3);
        assert_eq!(pulled(from(kept)), ["1:3"]);
        append_round(&cluster, ALL, &streams, 1);
        kill(&mut cluster, ALL);
    }
}

#[test]
fn salvage_refills_nodes_whose_directories_are_lost() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, _) = filled(root.path());
    let mut directories = kill(&mut cluster, ALL);
    for (id, directory) in (1..).zip(&mut directories).skip(1) {
        fs::remove_dir_all(&directory).unwrap();
        fs::create_dir(&directory).unwrap();
        *directory = format!("{id}={}", directory.display()).into();
    }
    let report = recovered(&cluster, &directories, &["--accept-loss"]);
    let held = report["logs"][0]["streams"].as_object().unwrap().keys();
    let held = held.map(|id| StreamId(id.parse().unwrap())).filter(|id| !id.is_system());
    let held: Vec<StreamId> = held.collect();
    assert!(!held.is_empty());
    start(&mut cluster, &[2, 3]);
    append_round(&cluster, &[2, 3], &held, 1);
}

#[test]
fn an_unpublished_epoch_counts_only_by_its_truncation_and_its_lock() {
    let root = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(root.path(), Roles { replication: 3, ..Roles::all(3) });
    let log = |node: u64, last: u64, starts: Value| {
        json!({
            "format": 1, "node": node, "has_meta": true, "locked": 5000 * node, "member_of": 4,
            "published": 4, "starts": starts, "last": last, "known_committed": 50_000_000, "streams": {},
        })
    };
    let logs = [
        log(1, 70_000_010, json!({"4": 1, "5": 50_000_010})),
        log(2, 50_000_020, json!({"4": 1})),
        log(3, 50_000_000, json!({"4": 1})),
    ];
    let summary = [root.path().join("summary")];
    // With three replicas, n3 could have written a generation alone.
    fs::write(&summary[0], json!({"logs": logs[..2]}).to_string()).unwrap();
    assert_fails(recover(&cluster, &summary, &[]), 5, "[n3] may hold the only copy");
    fs::write(&summary[0], json!({"logs": logs}).to_string()).unwrap();
    recovered(&cluster, &summary, &[]);
    let read = FileRegister::open(&root.path().join("register")).unwrap().apply(RegisterOp::Read);
    let RegisterOutcome::Value(_, bytes) = read else { panic!("{read:?}") };
    let state = RegisterState::decode(&bytes).unwrap();
    assert!(state.epoch.0 > 15_000);
    assert_eq!(state.generations[0].epoch.0, 4);
    assert_eq!(state.generations[0].begin.0 + FENCE_JUMP_VERSIONS, 50_000_020);
}

#[test]
fn a_log_with_the_snapshot_of_a_table_on_other_log_servers_is_not_damaged() {
    let root = tempfile::tempdir().unwrap();
    let (mut cluster, _) = filled(root.path());
    for table in ["a", "b", "c", "d", "e", "f"] {
        let commands: [&[&str]; 3] = [
            &["table", "create", table],
            &["table", "put", table, "k", "v"],
            &["stream", "compact", table],
        ];
        for command in commands {
            let _ = cluster.cli(command).with_code(0);
        }
    }
    for directory in kill(&mut cluster, ALL) {
        let summary = super::recover(&[directory], &["--dry-run"]).with_code(0).one_json();
        assert_eq!(summary["logs"][0].get("damage"), Some(&Value::Null), "{summary}");
    }
}

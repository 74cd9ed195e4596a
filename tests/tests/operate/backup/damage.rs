//! The stored backup of format 1, intact and damaged.
//!
//! `format-1` has two backups of a node with these changes:
//!
//! 1. `orders` gets a, b and c, and the cursor `engine` after a. `clicks` gets 1. The table `seats` gets 12A.
//! 2. `orders` gets d. `clicks` gets 2 and 3, and is trimmed through 2. `seats` is compacted, then gets 12B.

use std::fs;
use std::path::PathBuf;

use common::StreamId;
use common::retention::Policy;
use serde_json::Value;
use tests::{Node, SMALL_FILES, millrace};

use super::{Scratch, assert_refused, pull, sorted_entries, version_of};

fn values(records: &[Value]) -> Vec<&str> {
    records.iter().map(|record| record["value"].as_str().unwrap()).collect()
}

/// The two manifests, the two data objects and `latest`.
fn objects(scratch: &Scratch) -> Vec<PathBuf> {
    let data = sorted_entries(&scratch.path("backups/data"));
    let mut objects = sorted_entries(&scratch.path("backups/manifests"));
    objects.extend(data.iter().flat_map(|folder| sorted_entries(folder)));
    objects.push(scratch.path("backups/latest"));
    assert_eq!(objects.len(), 5);
    objects
}

#[test]
fn a_backup_of_format_1_is_restored() {
    let scratch = Scratch::with_fixture(1);
    let backups = scratch.verify().with_code(0).json();
    let node = scratch.restore("end", None);
    assert_eq!(values(&pull(&node, "orders")), ["a", "b", "c", "d"]);
    assert_eq!(
        values(&node.cli(&["pull", "orders", "--cursor", "engine"]).json()),
        ["b", "c", "d"]
    );
    assert_eq!(values(&node.cli(&["table", "scan", "seats"]).json()), ["taken", "free"]);
    assert_eq!(pull(&node, "clicks")[0]["offset"], 2);

    // Damage in a later backup does not matter.
    fs::write(&objects(&scratch)[1], "damaged").unwrap();
    let node = scratch.restore("first", Some(version_of(&backups[0])));
    assert_eq!(values(&pull(&node, "orders")), ["a", "b", "c"]);
    assert_eq!(values(&pull(&node, "clicks")), ["1"]);
}

/// It has a base for backups 1 and 2, the resumed backup 3, and the progress of backup 4.
#[test]
fn a_backup_of_format_3_is_restored() {
    let scratch = Scratch::with_fixture(3);
    let backups = scratch.verify().with_code(0).json();
    assert!(backups[0]["is_base"] == true && backups[1]["resumed_bytes"] != 0, "{backups:?}");
    assert_eq!(
        values(&pull(&scratch.restore("base", Some(version_of(&backups[0]))), "orders")),
        ["b"]
    );
    assert_eq!(values(&pull(&scratch.restore("end", None), "orders")), ["b", "c", "d"]);
}

#[test]
fn a_damaged_missing_or_swapped_object_is_refused_by_name() {
    let scratch = Scratch::with_fixture(1);
    let objects = objects(&scratch);
    for (index, object) in objects.iter().enumerate() {
        let intact = fs::read(object).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() * 3 / 4] ^= 0x10;
        let swapped = fs::read(&objects[(index ^ 1) % objects.len()]).unwrap();
        let (short, long) = (intact[..intact.len() / 2].to_vec(), intact.repeat(2));
        for content in [None, Some(flipped), Some(short), Some(long), Some(vec![]), Some(swapped)] {
            match &content {
                Some(bytes) => fs::write(object, bytes).unwrap(),
                None => fs::remove_file(object).unwrap(),
            }
            let code = if content.is_some() { "backup_damaged" } else { "backup_missing" };
            let expected = format!("{code}: {}", object.display());
            assert_refused(scratch.verify(), 5, &[&expected]);
            assert_refused(scratch.try_restore("new", &[]), 5, &[&expected]);
        }
        let ended = Node::try_start(&scratch.path("new"), SMALL_FILES).unwrap_err();
        assert!(ended.stderr.contains("restore_incomplete"), "{ended:?}");
        fs::write(object, intact).unwrap();
    }
    assert_eq!(pull(&scratch.restore("new", None), "orders").len(), 4);
}

#[test]
fn what_is_intact_is_restored_on_request_and_the_rest_is_listed() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    let rounds =
        [["whole", "hole", "short"], ["hole", "short", "nameless"], ["whole", "hole", "nameless"]];
    let mut created = std::collections::BTreeSet::new();
    for (round, names) in rounds.into_iter().enumerate() {
        for name in names {
            if created.insert(name) {
                node.cli(&["stream", "create", name]);
            }
            node.cli(&["append", name, &round.to_string()]);
        }
        scratch.back_up(&node);
    }
    fs::remove_dir_all(&sorted_entries(&scratch.path("backups/data"))[1]).unwrap();
    assert_refused(scratch.try_restore("new", &[]), 5, &["backup_missing", "--accept-loss"]);
    // Programs have no list of such losses, so they still get the error.
    let error = tests::run(async {
        let store = backup::Store::open(&scratch.target(), &Default::default()).unwrap();
        let mut restore = backup::Restore::open(&store, None, true).await.unwrap();
        restore.next().await.unwrap();
        let first = restore.next().await.unwrap_err();
        assert!(restore.next().await.is_err());
        first
    });
    assert_eq!(error.kind(), Some(backup::ErrorKind::Missing));

    let report = scratch.try_restore("new", &["--accept-loss"]).with_code(0).one_json();
    let lost = report["lost"].as_array().unwrap().iter().map(|lost| lost["name"].as_str().unwrap());
    let expected = ["(idempotency ids)", "(catalog)", "hole", "short", "recovered-19"];
    assert_eq!(Vec::from_iter(lost), expected, "{report}");
    assert_eq!(report["damage"].as_array().unwrap().len(), 1);
    let node = scratch.start("new", &[]);
    for (name, expected) in [("whole", "02"), ("hole", "2"), ("short", "0"), ("recovered-19", "2")]
    {
        assert_eq!(values(&pull(&node, name)).concat(), expected, "{name}");
        node.cli(&["append", name, "later"]);
    }
}

#[test]
fn a_restore_with_loss_keeps_streams_without_a_policy_and_refuses_a_tables_old_positions() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["stream", "create", "history"]);
    node.cli(&["table", "create", "t"]);
    scratch.back_up(&node);
    node.cli(&["stream", "retain", "history", "--age=100d"]);
    node.cli(&["table", "put", "t", "lost", "v"]);
    let read_through = node.cli(&["pull", "t"]).one_json()["version"].to_string();
    scratch.back_up(&node);
    node.cli(&["cursor", "create", "history", "c"]);
    scratch.back_up(&node);
    fs::remove_dir_all(&sorted_entries(&scratch.path("backups/data"))[1]).unwrap();
    let _ = scratch.try_restore("new", &["--accept-loss"]).with_code(0);

    let node = scratch.start("new", &["--retention-seconds", "1"]);
    let history =
        tests::run(async { node.client().await.handle().retention(StreamId::FIRST_USER).await });
    let history = history.unwrap();
    assert_eq!((history.policy, history.cursors.len()), (Policy::UNLIMITED, 1));
    let pull = ["pull", "t", "--from", &read_through];
    assert_refused(node.try_cli(&pull), 3, &["abandoned_version"]);
    tests::wait_until(|| node.cli(&["status"]).one_json()["retention"]["paused"] == true);
    node.cli(&["cluster", "accept-restore"]);
    node.cli(&pull);
}

#[test]
fn a_table_keeps_the_lost_records_that_its_snapshot_has() {
    // With a later row, the loss is a hole, and not the table's tail.
    for later in [None, Some("later")] {
        let scratch = Scratch::new();
        let node = scratch.start("old", &[]);
        node.cli(&["table", "create", "t"]);
        node.cli(&["table", "put", "t", "a", "v"]);
        node.cli(&["cursor", "create", "t", "holds"]);
        // Compaction has yet to trim it, so it has no floor.
        node.cli(&["stream", "compact", "t"]);
        scratch.back_up(&node);
        node.cli(&["table", "put", "t", "b", "v"]);
        scratch.back_up(&node);
        node.cli(&["stream", "compact", "t"]);
        later.inspect(|key| drop(node.cli(&["table", "put", "t", key, "v"])));
        scratch.back_up(&node);
        fs::remove_dir_all(&sorted_entries(&scratch.path("backups/data"))[1]).unwrap();
        let report = scratch.try_restore("new", &["--accept-loss"]).with_code(0);
        assert!(
            report.stdout.contains("its snapshot has the keys before offset 2"),
            "{}",
            report.stdout
        );

        let node = scratch.start("new", &[]);
        node.cli(&["table", "put", "t", "new", "v"]);
        let keys = Vec::from_iter(["a", "b"].into_iter().chain(later).chain(["new"]));
        for _ in 0..2 {
            for rows in [node.cli(&["table", "scan", "t"]).json(), pull(&node, "t")] {
                assert_eq!(Vec::from_iter(rows.iter().map(|row| &row["key"])), keys);
            }
            node.cli(&["stream", "compact", "t"]);
        }
    }
}

#[test]
fn a_table_whose_floor_is_lost_begins_with_its_snapshot() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["table", "create", "t"]);
    node.cli(&["cursor", "create", "t", "holds"]);
    node.cli(&["table", "put", "t", "a", "v"]);
    node.cli(&["stream", "compact", "t"]);
    scratch.back_up(&node);
    node.cli(&["cursor", "drop", "t", "holds"]);
    node.cli(&["stream", "compact", "t"]);
    scratch.back_up(&node);
    node.cli(&["table", "put", "t", "b", "v"]);
    scratch.back_up(&node);
    fs::remove_dir_all(&sorted_entries(&scratch.path("backups/data"))[1]).unwrap();
    let _ = scratch.try_restore("new", &["--accept-loss"]).with_code(0);
    let rows = pull(&scratch.start("new", &[]), "t");
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row["key"])), ["a", "b"]);
}

#[test]
fn a_restore_lists_the_table_whose_snapshot_is_lost() {
    // The first compaction creates the snapshot's stream, and the second writes the one that is needed.
    for lost in [1, 2] {
        let scratch = Scratch::new();
        let node = scratch.start("old", &[]);
        node.cli(&["table", "create", "t"]);
        scratch.back_up(&node);
        for key in ["a", "b"] {
            node.cli(&["table", "put", "t", key, "v"]);
            node.cli(&["stream", "compact", "t"]);
            scratch.back_up(&node);
        }
        node.cli(&["table", "put", "t", "c", "v"]);
        scratch.back_up(&node);
        fs::remove_dir_all(&sorted_entries(&scratch.path("backups/data"))[lost]).unwrap();
        let report = scratch.try_restore("new", &["--accept-loss"]).with_code(0);
        assert!(report.stdout.contains("lacks the keys before offset 2"), "{}", report.stdout);
    }
}

#[test]
fn a_restore_that_has_lost_a_tables_replacement_refuses_its_readers() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["table", "create", "t"]);
    scratch.back_up(&node);
    node.cli(&["stream", "delete", "t"]);
    node.cli(&["table", "create", "t"]);
    node.cli(&["table", "put", "t", "new", "v"]);
    let read_through = node.cli(&["pull", "t"]).one_json()["version"].to_string();
    scratch.back_up(&node);
    node.cli(&["stream", "create", "later"]);
    scratch.back_up(&node);
    fs::remove_dir_all(&sorted_entries(&scratch.path("backups/data"))[1]).unwrap();
    let _ = scratch.try_restore("new", &["--accept-loss"]).with_code(0);
    let pulled = scratch.start("new", &[]).try_cli(&["pull", "t", "--from", &read_through]);
    assert_refused(pulled, 3, &["abandoned_version"]);
}

#[test]
fn a_damaged_row_from_before_a_restore_fails_a_scan() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["table", "create", "t"]);
    for key in ["first", "to be damaged", "third"] {
        node.cli(&["table", "put", "t", key, "v"]);
    }
    scratch.back_up(&node);
    scratch.restore("new", None).stop();
    assert!(tests::corrupt(&scratch.path("new"), "to be damaged"));
    assert_refused(scratch.start("new", &[]).try_cli(&["table", "scan", "t"]), 5, &["corrupt"]);
}

#[test]
fn data_without_its_manifest_is_reported() {
    let scratch = Scratch::with_fixture(1);
    assert_eq!(scratch.verify().stderr, "");
    fs::remove_file(&objects(&scratch)[1]).unwrap();
    fs::write(scratch.path("backups/latest"), r#"{"backup":1}"#).unwrap();
    let restored = scratch.try_restore("new", &[]);
    assert_eq!(restored.one_json()["incomplete_backup"], 2);
    for ended in [restored, scratch.verify(), millrace(&["backup", "list", &scratch.target()])] {
        assert!(ended.with_code(0).stderr.contains("backup 2 has data but no manifest"));
    }
    // No interruption leaves two backups without a manifest, so their data must stay.
    fs::remove_dir_all(scratch.path("backups/manifests")).unwrap();
    fs::remove_file(scratch.path("backups/latest")).unwrap();
    assert_refused(
        scratch.start("new", &[]).try_cli(&["backup", &scratch.target()]),
        5,
        &["backup_missing"],
    );
}

#[test]
fn a_chain_with_a_missing_object_is_not_extended() {
    let scratch = Scratch::with_fixture(1);
    let object = &objects(&scratch)[2];
    fs::remove_file(object).unwrap();
    let ended = scratch.start("node", &[]).try_cli(&["backup", &scratch.target()]);
    assert_refused(ended, 5, &["backup_missing", object.to_str().unwrap()]);
}

#[test]
fn manifests_may_have_a_byte_order_mark_and_crlf_but_no_newer_format() {
    let scratch = Scratch::with_fixture(1);
    let objects = objects(&scratch);
    for object in [&objects[0], &objects[4]] {
        let text = fs::read_to_string(object).unwrap();
        fs::write(object, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    }
    let _ = scratch.verify().with_code(0);
    let hash = "4f40a7f8eb71ad53b9f8cba59f029a5e300f62fe676bf0b4ae592fcb022c9b19";
    fs::write(&objects[1], format!(r#"{{"sha256":"{hash}","manifest":{{"format":5}}}}"#)).unwrap();
    assert_refused(scratch.try_restore("new", &[]), 3, &["unknown_format", "format 5"]);
}

#[test]
fn a_restore_needs_a_backup_and_an_empty_directory() {
    let scratch = Scratch::with_fixture(1);
    fs::create_dir_all(scratch.path("used/log")).unwrap();
    fs::write(scratch.path("used/log/meta-0"), "precious").unwrap();
    assert_refused(scratch.try_restore("used", &[]), 3, &["restore_directory", "meta-0"]);
    assert_eq!(sorted_entries(&scratch.path("used")), [scratch.path("used/log")]);
    assert_eq!(fs::read(scratch.path("used/log/meta-0")).unwrap(), b"precious");
    for source in ["used", "absent"] {
        let ended = millrace(&["restore", &scratch.text(source), "--dir", &scratch.text("new")]);
        assert_refused(ended, 3, &["backup_not_found"]);
    }
    assert_refused(millrace(&["backup", "list", "gs://bucket"]), 2, &["backup_location"]);
}

//! Restores from an archive in a directory.

use tests::{Cluster, Roles, Site};

use super::*;

#[test]
fn a_version_is_restored_with_and_without_a_new_archive_and_the_history_continues_there() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    node.stop();
    let to_version = format!("--to-version={}", history.version(39).0);
    history.records.truncate(40 * NAMES.len());
    let files = paths_in(&scratch.path("archive"));
    let whole = scratch.restore("archive", "whole", &[&to_version]).with_code(0).one_json();
    let lazy =
        scratch.restore("archive", "lazy", &[&to_version, "--archive", &scratch.text("second")]);
    let lazy = lazy.with_code(0).one_json();
    assert_eq!([&whole, &lazy].map(|report| number(report, "records")), [120, 120]);
    assert!(number(&lazy, "bytes") < VALUE_BYTES, "{lazy}");
    let needed = || {
        millrace(&["backup", "verify", &scratch.text("second"), "-o=json"]).one_json()["depends_on"]
            .take()
    };
    assert_eq!(needed(), serde_json::json!([scratch.text("archive")]));

    let node = scratch.start_with_archive("whole", "archive", &[]);
    history.check_on(&node);
    wait_until(|| {
        status(&node)["error"].as_str().is_some_and(|text| text.contains("needs a new location"))
    });
    let node = scratch.start_with_archive("lazy", "second", &[]);
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    history.check_on(&node);
    wait_until_evicted(&node, &history);
    wait_until(|| status(&node)["bytes_to_copy"] == 0);
    wait_until(|| paths_in(&scratch.path("archive")) == files);
    node.stop();

    fs::remove_dir_all(scratch.path("archive")).unwrap();
    assert_eq!(needed(), serde_json::json!([]));
    let abandoned = format!("--to-version={}", history.version(39).0 + 1);
    assert_failed(&scratch.restore("second", "third", &[&abandoned]), "restore_version");
    let _ = scratch.restore("second", "third", &[]).with_code(0);
    history.check_on(&scratch.start("third", &[]));
}

#[test]
fn a_running_cluster_keeps_what_a_restore_needs_until_that_is_copied() {
    let scratch = Scratch::new();
    let (old, history) =
        scratch.start_filled(&["--archive-purge-interval=100ms", "--retention-seconds=1"]);
    let _ = scratch.restore("archive", "new", &["--archive", &scratch.text("second")]).with_code(0);
    for name in NAMES {
        old.cli(&["stream", "delete", name]);
    }
    wait_for_problem(&old, "archive_held");
    wait_until(|| status(&old)["evicted_bytes"] == 0);
    wait_for_manifests(&old, 10);

    let new = scratch.start_with_archive("new", "second", &[]);
    history.check_on(&new);
    wait_until(|| paths_with(&scratch.path("archive"), &history.records[0].value).is_empty());
    history.check_on(&new);
}

#[test]
fn of_a_backup_and_an_archive_in_one_location_the_newer_is_restored() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    node.cli(&["backup", &scratch.text("archive")]);
    run(async { history.write(&node.client().await, 1).await });
    wait_until_evicted(&node, &history);
    let earlier = format!("--to-version={}", history.version(50).0);
    assert_eq!(
        scratch.restore("archive", "earlier", &[&earlier]).with_code(0).one_json()["backup"],
        1
    );
    let _ = scratch.restore("archive", "new", &[]).with_code(0);
    history.check_on(&scratch.start("new", &[]));

    drop(node);
    // The restart raises the version, and without the archive only the backup follows.
    let node = scratch.start("old", &[]);
    let newest = node.cli(&["backup", &scratch.text("archive")]).one_json();
    drop(node);
    let refused = scratch.restore("archive", "lazy", &["--archive", &scratch.text("second")]);
    assert!(refused.stderr.contains("its newest data is in a backup"), "{refused:?}");
    assert_eq!(scratch.restore("archive", "newest", &[]).with_code(0).one_json()["backup"], 2);

    for manifest in paths_in(&scratch.path("archive/archive/manifests")) {
        fs::write(manifest, "damaged").unwrap();
    }
    assert_failed(&scratch.restore("archive", "damaged", &[]), "archive_damaged");
    let version = format!("--to-version={}", newest["version"]);
    let _ = scratch.restore("archive", "last", &[&version]).with_code(0);
    history.check_on(&scratch.start("last", &[]));
}

#[test]
fn a_restored_node_grows_into_a_cluster_without_copying_the_history() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    node.stop();
    let second = scratch.text("second");
    let mut site = Site::loopback(scratch.0.path(), 3);
    site.options = Vec::from_iter(
        [TINY_FILES, QUICK, &["--archive", &second]].concat().into_iter().map(String::from),
    );
    let cluster = Cluster::at(scratch.0.path(), Roles::all(3), site);
    let (data, definition) = (cluster.node_directory(1), cluster.definition());
    let (data, definition) = (data.to_str().unwrap(), definition.to_str().unwrap());
    let _ = scratch.restore("archive", data, &["--archive", &second]).with_code(0);
    let _ = millrace(&["cluster", "adopt", "--dir", data, "--cluster", definition, "--node=1"])
        .with_code(0);

    let mut cluster = cluster.started();
    wait_until(|| cluster.cli(&["cluster", "configure", "--wait=5"]).code == Some(0));
    for id in [2, 3] {
        let status =
            cluster.wait_for(id, "evictions", |status| status["archive"]["evicted_bytes"] != 0);
        assert!(number(&status["counters"], "copied_bytes") < BUDGET_BYTES);
    }
    cluster.kill(1);
    run(async {
        let client = cluster.client(&[2, 3]).await;
        history.write(&client, 2).await;
        history.check(&client).await;
    });
}

#[test]
fn a_trim_can_be_undone_until_it_is_purged() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    let to_version = format!("--to-version={}", history.last_version().0);
    node.cli(&["stream", "trim", "a", "--through", &history.version(9).0.to_string()]);
    let later = number(&node.cli(&["append", "b", "later"]).one_json(), "version");
    wait_until(|| number(&status(&node), "version") >= later);
    node.stop();
    let _ = scratch.restore("archive", "before", &[&to_version]).with_code(0);
    history.check_on(&scratch.start("before", &[]));

    let node = scratch.start_with_archive("old", "archive", &["--archive-purge-interval=100ms"]);
    wait_until(|| paths_with(&scratch.path("archive"), &history.records[0].value).is_empty());
    node.stop();
    assert_failed(&scratch.restore("archive", "refused", &[&to_version]), "restore_gap");
    let accepted =
        scratch.restore("archive", "accepted", &[&to_version, "--accept-loss"]).with_code(0);
    assert_eq!(accepted.one_json()["lost"][0]["name"], "a");
    assert_eq!(
        scratch.start("accepted", &[]).cli(&["pull", "a", "--limit=1"]).one_json()["offset"],
        10
    );

    assert_failed(
        &scratch.restore("archive", "refused", &["--to-version=99999999999999"]),
        "restore_version",
    );
    let same = scratch.text("archive");
    assert_failed(
        &scratch.restore("archive", "refused", &["--archive", &same]),
        "archive_location",
    );
}

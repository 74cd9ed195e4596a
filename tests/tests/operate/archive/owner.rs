//! Copies of a node, wrong locations, and `millrace archive`.

use tests::{Cluster, Roles, Site, copy};

use super::*;

const PURGING: &[&str] = &["--archive-purge-interval=200ms", "--retention-seconds=1"];

#[test]
fn a_clone_that_starts_first_changes_nothing_and_gets_its_own_archive_by_a_fork() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(PURGING);
    node.stop();
    copy(&scratch.path("old"), &scratch.path("clone"));
    let files = paths_in(&scratch.path("archive"));
    let clone = scratch.start_with_archive("clone", "archive", PURGING);
    history.check_on(&clone);
    clone.cli(&["stream", "delete", "a"]);
    wait_for_error(&clone, "archive_owner");
    clone.stop();
    assert_eq!(paths_in(&scratch.path("archive")), files);

    let _ = scratch.archive("fork", "archive", "staging").with_code(0);
    assert_failed(&scratch.restore("staging", "early", &[]), "has not yet copied");
    let clone = scratch.start_with_archive("clone", "staging", PURGING);
    wait_until(|| status(&clone)["bytes_to_copy"] == 0);
    assert_eq!(paths_in(&scratch.path("archive")), files, "the fork's hold is gone");
    history.check_on(&scratch.start_with_archive("old", "archive", &[]));

    clone.stop();
    fs::remove_dir_all(scratch.path("archive")).unwrap();
    history.only(1).check_on(&scratch.start_with_archive("clone", "staging", &[]));
}

#[test]
fn an_owner_whose_twin_has_taken_over_holds_the_archive_and_keeps_its_records() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    // Both use one directory in turn, as disk snapshots have one identity.
    copy(&scratch.path("old"), &scratch.path("original"));
    let twin = scratch.start_with_archive("old", "archive", &[]);
    twin.cli(&["stream", "trim", "a", "--through", &history.last_version().0.to_string()]);
    twin.stop();
    swap_contents(&scratch, "original", "twin");
    let original = scratch.start_with_archive("old", "archive", &[]);
    wait_for_error(&original, "archive_diverged");
    original.stop();

    swap_contents(&scratch, "twin", "original");
    let twin = scratch.start_with_archive("old", "archive", PURGING);
    wait_for_problem(&twin, "archive_held");
    wait_for_manifests(&twin, 10);
    twin.stop();
    swap_contents(&scratch, "original", "twin");
    history.check_on(&scratch.start_with_archive("old", "archive", &[]));
}

#[test]
fn a_purge_by_the_owner_is_an_error_on_a_clone_and_never_a_trim() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    copy(&scratch.path("old"), &scratch.path("clone"));
    let node = scratch.start_with_archive("old", "archive", PURGING);
    node.cli(&["stream", "delete", "a"]);
    wait_until(|| paths_with(&scratch.path("archive"), &history.records[0].value).is_empty());
    let clone = scratch.start_with_archive("clone", "archive", &[]);
    for pull in [&["pull", "a"][..], &["pull", "a"], &["pull", "a", "--offset=3"]] {
        assert_failed(&clone.try_cli(pull), "archive_missing");
    }
    assert_eq!(clone.cli(&["stream", "describe", "a"]).one_json()["first_offset"], 0);

    // A fork cannot copy those records either, until the clone gives them up.
    clone.stop();
    let _ = scratch.archive("fork", "archive", "late").with_code(0);
    let clone = scratch.start_with_archive("clone", "late", &[]);
    wait_for_error(&clone, "but not here");
    clone.cli(&["stream", "trim", "a", "--through", &history.last_version().0.to_string()]);
    wait_until(|| status(&clone)["bytes_to_copy"] == 0);
}

#[test]
fn a_node_on_another_disk_archives_again_after_a_transfer() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    node.stop();
    copy(&scratch.path("old"), &scratch.path("moved"));
    let node = scratch.start_with_archive("moved", "archive", &[]);
    let id = status(&node)["directory_id"].as_str().unwrap().to_owned();
    wait_for_error(&node, &format!("--to {id}"));
    let transfer = millrace(&["archive", "transfer", &scratch.text("archive"), "--to", &id]);
    assert!(transfer.with_code(0).stderr.contains("can lose all its evicted records"));
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    history.check_on(&node);
    wait_for_error(&scratch.start_with_archive("old", "archive", &[]), "archive_owner");
}

#[test]
fn the_archive_of_a_running_node_is_moved_and_the_old_one_deleted() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    assert_failed(&scratch.archive("move", "archive", "archive"), "archive_location");
    let _ = scratch.archive("move", "archive", "new").with_code(0);
    assert_failed(&scratch.archive("move", "archive", "another"), "archive_moved");
    wait_for_error(&node, "archive_moved");
    wait_until(|| status(&node)["bytes_to_copy"].is_null());
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    history.check_on(&node);
    node.stop();

    let node = scratch.start_with_archive("old", "new", &[]);
    wait_until_evicted(&node, &history);
    wait_until(|| status(&node)["bytes_to_copy"] == 0);
    node.stop();
    assert_failed(&scratch.restore("archive", "outdated", &[]), "was moved");
    fs::remove_dir_all(scratch.path("archive")).unwrap();
    history.check_on(&scratch.start_with_archive("old", "new", &[]));
    let _ = scratch.restore("new", "restored", &[]).with_code(0);
    history.check_on(&scratch.start("restored", &[]));
}

#[test]
fn a_salvaged_node_archives_to_a_fork() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    node.stop();
    let _ = millrace(&[
        "cluster",
        "recover",
        "--rolled-back",
        "--accept-loss",
        "--dir",
        &scratch.text("old"),
    ])
    .with_code(0);
    wait_for_error(&scratch.start_with_archive("old", "archive", &[]), "archive fork");
    let _ = scratch.archive("fork", "archive", "new").with_code(0);
    let node = scratch.start_with_archive("old", "new", &[]);
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    wait_until(|| status(&node)["bytes_to_copy"] == 0);
    assert!(paths_in(&scratch.path("archive/archive/holds")).is_empty());
    fs::remove_dir_all(scratch.path("archive")).unwrap();
    history.check_on(&node);
}

#[test]
fn an_empty_location_and_an_outdated_copy_are_refused_at_the_start() {
    let scratch = Scratch::new();
    let (node, mut history) = scratch.start_filled(&[]);
    node.stop();
    copy(&scratch.path("archive"), &scratch.path("outdated"));
    let node = scratch.start_with_archive("old", "archive", &[]);
    run(async { history.write(&node.client().await, 3 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    node.stop();
    assert_failed(&scratch.refusal("old", "outdated"), "archive_missing");
    assert_failed(&scratch.refusal("old", "empty"), "archive_not_found");
    assert!(paths_in(&scratch.path("empty")).is_empty());
}

#[test]
fn an_unmounted_location_is_refused_also_without_evictions() {
    let scratch = Scratch::new();
    let node = scratch.start_with_archive("old", "archive", &[]);
    node.cli(&["stream", "create", "a"]);
    wait_until(|| scratch.path("old/archive-id").exists());
    node.stop();
    fs::rename(scratch.path("archive"), scratch.path("unmounted")).unwrap();
    assert_failed(&scratch.refusal("old", "archive"), "archive_not_found");
    fs::remove_file(scratch.path("old/archive-id")).unwrap();
    let node = scratch.start_with_archive("old", "archive", &[]);
    wait_until(|| number(&status(&node), "objects") > 0);
}

#[test]
fn nothing_is_evicted_until_all_nodes_share_the_location() {
    let scratch = Scratch::new();
    let mut site = Site::loopback(scratch.0.path(), 3);
    site.options = [TINY_FILES, QUICK, &[BUDGET]].concat().into_iter().map(String::from).collect();
    let mut cluster = Cluster::at(scratch.0.path(), Roles::all(3), site);
    for id in 1..=3 {
        cluster.start_with_more(id, &["--archive", &scratch.text(&format!("local-{id}"))]);
    }
    (1..=3).for_each(|id| cluster.wait_until_serving(id));
    let history =
        run(async { History::create(&cluster.client(&[1]).await, 4 * BUDGET_COMMITS).await });
    cluster.wait_for(1, "a warning", |status| {
        status["health"].to_string().contains("archive_mismatch")
    });
    let archives =
        [1, 2, 3].map(|id| cluster.wait_for(id, "its status", |_| true)["archive"].take());
    assert!(archives.iter().all(|archive| archive["evicted_bytes"] == 0), "{archives:?}");

    let first =
        (1..).zip(archives).max_by_key(|(_, archive)| number(archive, "version")).unwrap().0;
    for id in (1..=3).filter(|id| *id != first) {
        cluster.kill(id);
        cluster.start_with_more(id, &["--archive", &scratch.text(&format!("local-{first}"))]);
        cluster.wait_until_serving(id);
    }
    for id in 1..=3 {
        cluster.wait_for(id, "evictions", |status| is_evicted(&status["archive"], &history));
    }
    run(async { history.check(&cluster.client(&[1]).await).await });
}

/// Moves the files of `old` to `aside`, and those of `other` to `old`.
fn swap_contents(scratch: &Scratch, other: &str, aside: &str) {
    for (from, to) in [("old", aside), (other, "old")] {
        fs::create_dir_all(scratch.path(to)).unwrap();
        for entry in fs::read_dir(scratch.path(from)).unwrap().flatten() {
            fs::rename(entry.path(), scratch.path(to).join(entry.file_name())).unwrap();
        }
    }
}

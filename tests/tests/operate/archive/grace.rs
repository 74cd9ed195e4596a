//! What can be restored within the grace period, what leaves after it, and what that costs.

use std::thread;

use super::*;

#[test]
fn the_versions_before_a_trim_that_overtook_the_archiver_are_restored() {
    let scratch = Scratch::new();
    let (node, history) = scratch.start_filled(&[]);
    node.stop();
    let node = scratch.start("old", &[]);
    let missed = number(&node.cli(&["append", "a", "missed"]).one_json(), "version");
    node.cli(&["stream", "trim", "a", "--through", &missed.to_string()]);
    node.cli(&["append", "a", "after"]);
    node.stop();
    scratch.start_with_archive("old", "archive", &[]).stop();

    let before = format!("--to-version={}", history.last_version().0);
    let _ = scratch.restore("archive", "before", &[&before]).with_code(0);
    history.check_on(&scratch.start("before", &[]));
    let within = format!("--to-version={missed}");
    assert_failed(&scratch.restore("archive", "within", &[&within]), "restore_gap");
    let lazy = [&within, "--accept-loss", "--archive", &scratch.text("second")];
    let _ = scratch.restore("archive", "within", &lazy).with_code(0);
    history.check_on(&scratch.start_with_archive("within", "second", &[]));
    let _ = scratch.restore("archive", "after", &[]).with_code(0);
    assert_eq!(scratch.start("after", &[]).cli(&["pull", "a"]).one_json()["value"], "after");
}

#[test]
fn a_clean_stop_archives_every_commit_that_64_writers_were_acknowledged() {
    let scratch = Scratch::new();
    let node = Node::start(&scratch.path("old"), &["--archive", &scratch.text("archive")]);
    let acknowledged = run(async {
        let client = node.client().await;
        let stream = client.create_stream("a").await.unwrap();
        let last = std::cell::Cell::new(Version::ZERO);
        let write = async |_| loop {
            let mut transaction = Transaction::new();
            transaction.append(stream, "record");
            let Ok(committed) = client.commit(transaction).await else { return };
            last.set(last.get().max(committed.position.version));
        };
        let stop = async {
            tests::eventually("a commit", async || last.get() > Version::ZERO).await;
            let stopping = thread::spawn(|| node.stop());
            tests::eventually("the stop", async || stopping.is_finished()).await;
            stopping.join().unwrap();
        };
        let writers = async {
            futures_util::future::join_all((0..64).map(write)).await;
            std::future::pending().await
        };
        tokio::select! {
            () = writers => {}
            () = stop => {}
        }
        last.get()
    });
    let restored = scratch.restore("archive", "new", &[]).with_code(0).one_json();
    assert!(number(&restored, "version") >= acknowledged.0, "{restored} lacks {acknowledged}");
}

#[test]
fn a_purge_of_a_small_stream_leaves_the_objects_of_large_ones_alone() {
    let scratch = Scratch::new();
    let secret = "a small record that must leave the archive";
    // Without an archiver yet, so that all spans are full.
    let node = scratch.start("old", &[]);
    node.cli(&["stream", "create", "small"]);
    let mut history = run(async { History::create(&node.client().await, 0).await });
    for _ in 0..10 {
        node.cli(&["append", "small", secret]);
        run(async { history.write(&node.client().await, 6).await });
    }
    node.stop();
    let node = scratch.start_with_archive("old", "archive", &["--archive-purge-interval=200ms"]);
    wait_until_evicted(&node, &history);
    let large =
        || [0, 61, 122].map(|at| paths_with(&scratch.path("archive"), &history.records[at].value));
    let before = large();
    assert!(!paths_with(&scratch.path("archive"), secret).is_empty());
    node.cli(&["stream", "trim", "small", "--through", &history.last_version().0.to_string()]);
    wait_until(|| paths_with(&scratch.path("archive"), secret).is_empty());
    assert_eq!(large(), before);
}

#[test]
fn a_quiet_table_is_compacted_and_a_restore_without_its_purged_rows_fails_reads() {
    let scratch = Scratch::new();
    let options = ["--archive-purge-interval=200ms", "--retention-seconds=1"];
    let node = scratch.start_with_archive("old", "archive", &options);
    let secret = "a deleted value that must leave the archive";
    node.cli(&["table", "create", "t"]);
    let version = number(&node.cli(&["table", "put", "t", "k", secret]).one_json(), "version");
    node.cli(&["table", "put", "t", "k", "new"]);
    run(async {
        let client = node.client().await;
        let table = client.find_stream("t").await.unwrap().unwrap();
        let latest =
            async || client::snapshot::Snapshot::latest(client.handle(), table).await.unwrap();
        tests::eventually("a snapshot", async || {
            latest().await.is_some_and(|snapshot| snapshot.end_offset == Offset(2))
        })
        .await;
    });
    wait_until(|| number(&status(&node), "version") >= version);
    // By itself, the trim would follow the snapshot after a minute.
    node.cli(&["stream", "compact", "t"]);
    wait_until(|| paths_with(&scratch.path("archive"), secret).is_empty());
    node.stop();
    let _ = scratch
        .restore("archive", "new", &[&format!("--to-version={version}"), "--accept-loss"])
        .with_code(0);
    assert_failed(
        &scratch.start("new", &[]).try_cli(&["table", "get", "t", "k"]),
        "lacks its records",
    );
}

#[test]
fn the_hold_of_a_killed_restore_expires() {
    let scratch = Scratch::new();
    let (node, _) = scratch.start_filled(&[]);
    let holds = scratch.path("archive/archive/holds");
    fs::create_dir_all(&holds).unwrap();
    fs::write(holds.join("0123456789abcdef-until-1700000000"), "").unwrap();
    fs::write(holds.join("0123456789abcdef-until-9000000000"), "").unwrap();
    wait_for_problem(&node, "until-9000000000");
    wait_until(|| paths_in(&holds).len() == 1);
}

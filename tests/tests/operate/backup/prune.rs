//! `backup prune`: alone, interrupted, and beside other commands.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;

use backup::{ErrorKind, Restore, S3Options, Store};
use tests::{HANG, copy, run};

use super::trims::{POLLS_TO_MIDDLE, SLOW_PULLS, fill};
use super::{Scratch, advance, append, assert_refused, pull, sorted_entries, version_of};

#[test]
fn a_pruned_chain_stays_bounded_and_restores_each_backup_that_it_keeps() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["table", "create", "rows"]);
    let state = |node: &_| {
        [pull(node, "clicks"), pull(node, "orders"), node.cli(&["table", "scan", "rows"]).json()]
    };
    let mut backups = Vec::new();
    run(async {
        let client = node.client().await;
        let (clicks, orders) = (
            client.create_stream("clicks").await.unwrap(),
            client.create_stream("orders").await.unwrap(),
        );
        for round in 0..6 {
            client.trim(clicks, append(&client, orders, "kept").await).await.unwrap();
            append(&client, clicks, &round.to_string().repeat(100_000)).await;
            node.cli(&["table", "put", "rows", &(round % 4).to_string(), &round.to_string()]);
            node.cli(&["stream", "compact", "rows"]);
            backups.push((version_of(&scratch.back_up(&node)), state(&node)));
            assert_eq!(scratch.prune(2).with_code(0).one_json()["removed"], u64::from(round >= 2));
        }
    });
    let stored =
        Vec::from_iter(files(&scratch.path("backups")).iter().map(|path| path.metadata().unwrap()));
    assert_eq!((stored.len(), stored.iter().map(fs::Metadata::len).sum::<u64>() / 100_000), (6, 2));
    assert!(stored.iter().all(|file| file.mode() & 0o007 == 0), "other users can read a file");
    for (version, expected) in &backups[4..] {
        assert_eq!(state(&scratch.restore(&version.to_string(), Some(*version))), *expected);
    }
    // A reader of the last trimmed record has missed nothing.
    let after = format!("--from={}", backups[3].1[0][0]["version"]);
    let oldest = scratch.start(&backups[4].0.to_string(), &[]);
    assert_eq!(oldest.cli(&["pull", "clicks", &after]).json(), backups[4].1[0]);
    let pruned = format!("--to-version={}", backups[3].0);
    assert_refused(scratch.try_restore("pruned", &[&pruned]), 3, &["restore_version", "pruned"]);
}

#[test]
fn a_prune_deletes_nothing_of_a_damaged_chain_and_can_be_repeated_after_any_step() {
    let (scratch, original) = (Scratch::with_fixture(1), Scratch::with_fixture(1));
    let target = scratch.path("backups");
    let before = files(&target);
    for path in &before {
        let intact = fs::read(path).unwrap();
        fs::write(path, vec![0; intact.len()]).unwrap();
        assert_refused(scratch.prune(1), 5, &["backup_damaged"]);
        assert_eq!(files(&target), before);
        fs::write(path, intact).unwrap();
    }
    let _ = scratch.prune(1).with_code(0);
    copy(&original.path("backups"), &target);
    let (both, base) = (files(&target), files(&target.join("bases")).remove(0));
    fs::rename(&base, scratch.path("moved")).unwrap();
    assert_refused(scratch.prune(1), 5, &["backup_missing"]);
    fs::rename(scratch.path("moved"), &base).unwrap();
    assert_eq!(files(&target), both);
    // As if it were killed after its commit, and before it.
    for (is_committed, backups) in [(true, 1), (false, 2)] {
        if !is_committed {
            fs::remove_file(target.join("manifests/0000000002.base.json")).unwrap();
            assert_refused(scratch.verify(), 5, &["backup_missing"]);
        }
        copy(&original.path("backups"), &target);
        assert_eq!(scratch.verify().with_code(0).json().len(), backups);
        assert_eq!(scratch.prune(1).with_code(0).one_json()["removed"], backups - 1);
        assert_eq!(files(&target).len(), 4);
    }
    assert_eq!(
        pull(&scratch.restore("new", None), "orders"),
        pull(&original.restore("new", None), "orders")
    );
}

#[test]
fn commands_that_a_prune_overtakes_succeed_or_report_a_conflict() {
    let scratch = Scratch::new();
    let node = scratch.start("old", SLOW_PULLS);
    let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("orders").await.unwrap();
        scratch.back_up(&node);
        // After two other backups, the prune frees the number of the slow one.
        for (others, expected) in
            [(0, None), (1, Some(ErrorKind::Conflict)), (2, Some(ErrorKind::Conflict))]
        {
            scratch.back_up(&node);
            fill(&client, &[stream]).await;
            let mut slow = pin!(backup::back_up(&client, &store, HANG));
            advance(slow.as_mut(), POLLS_TO_MIDDLE).await;
            let mut restore = Restore::open(&store, None, false).await.unwrap();
            for _ in 0..others {
                scratch.back_up(&node);
            }
            let _ = scratch.prune(1).with_code(0);
            assert_eq!(restore.next().await.unwrap_err().kind(), Some(ErrorKind::Conflict));
            assert_eq!(slow.await.err().map(|error| error.kind().unwrap()), expected);
            let _ = scratch.verify().with_code(0);
        }
    });
    assert_eq!(pull(&scratch.restore("new", None), "orders"), pull(&node, "orders"));
}

fn files(path: &Path) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path.to_owned()];
    }
    sorted_entries(path).iter().flat_map(|entry| files(entry)).collect()
}

//! Backups that continue from the progress of another attempt.

use std::fs;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::task::Poll;

use backup::{ErrorKind, S3Options, Store};
use common::Version;
use tests::{HANG, run};

use super::trims::SLOW_PULLS;
use super::{Scratch, append, append_large, pull, sorted_entries};

#[test]
fn a_backup_continues_those_that_were_dropped_or_still_run() {
    let scratch = Scratch::new();
    let node = scratch.start("old", SLOW_PULLS);
    let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
    let last = run(async {
        let client = node.client().await;
        let short = client.create_stream("short").await.unwrap();
        append(&client, short, "copied").await;
        append_large(&client, 90).await;
        append(&client, short, "missed").await;
        run_until_progress(&scratch, pin!(backup::back_up(&client, &store, HANG))).await;
        client.trim(short, Version::MAX).await.unwrap();
        let mut slow = pin!(backup::back_up(&client, &store, HANG));
        run_until_progress(&scratch, slow.as_mut()).await;
        append(&client, short, "after the interruption").await;
        let last = scratch.back_up(&node);
        assert_eq!(slow.await.unwrap_err().kind(), Some(ErrorKind::Conflict));
        last
    });
    assert!(last["resumed_bytes"].as_u64().unwrap() > 32 << 20, "{last}");
    assert_eq!((&last["records"], &last["gaps"][0]["start_offset"]), (&452.into(), &1.into()));
    assert_eq!(
        last["bytes"],
        objects(&scratch).iter().map(|path| path.metadata().unwrap().len()).sum::<u64>()
    );
    scratch.back_up(&node);
    let restored = scratch.restore("new", None);
    assert_eq!(pull(&restored, "short"), pull(&node, "short"));
    let describe = ["stream", "describe", "large"];
    assert_eq!(restored.cli(&describe).stdout, node.cli(&describe).stdout);
}

#[test]
fn progress_that_is_damaged_or_of_another_cluster_is_not_used() {
    let scratch = Scratch::new();
    let (node, other) = (scratch.start("old", SLOW_PULLS), scratch.start("other", &[]));
    run(async {
        let client = node.client().await;
        // More than the uploads in flight hold, so that progress is stored before the end.
        append_large(&client, 70).await;
        append_large(&other.client().await, 1).await;
        for (source, damaged, records) in
            [(&other, None, 5), (&node, Some("progress.json"), 350), (&node, Some("00000001"), 350)]
        {
            let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
            run_until_progress(&scratch, pin!(backup::back_up(&client, &store, HANG))).await;
            if let Some(name) = damaged {
                fs::write(objects(&scratch)[0].with_file_name(name), "").unwrap();
            }
            let backup = scratch.back_up(source);
            assert_eq!(
                (&backup["resumed_bytes"], &backup["records"]),
                (&0.into(), &records.into())
            );
            let _ = scratch.verify().with_code(0);
            fs::remove_dir_all(scratch.target()).unwrap();
        }
    });
}

#[test]
fn progress_does_not_bring_its_trims_into_the_backup_of_a_copied_directory() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    node.cli(&["stream", "create", "orders"]);
    node.cli(&["append", "orders", "kept"]);
    run(async { append_large(&node.client().await, 70).await });
    node.stop();
    tests::copy(&scratch.path("old"), &scratch.path("copy"));
    let (node, store) = (
        scratch.start("old", SLOW_PULLS),
        Store::create(&scratch.target(), &S3Options::default()).unwrap(),
    );
    run(async {
        let client = node.client().await;
        client
            .trim(client.find_stream("orders").await.unwrap().unwrap(), Version::MAX)
            .await
            .unwrap();
        run_until_progress(&scratch, pin!(backup::back_up(&client, &store, HANG))).await;
    });
    // A further recovery takes the copy beyond the version of the progress.
    scratch.start("copy", &[]).stop();
    assert_eq!(scratch.back_up(&scratch.start("copy", &[]))["records"], 351);
}

/// Pauses the backup before it learns that its first progress is stored.
async fn run_until_progress(scratch: &Scratch, mut backup: Pin<&mut impl Future>) {
    let count = || objects(scratch).iter().filter(|path| path.ends_with("progress.json")).count();
    let before = count();
    std::future::poll_fn(|cx| {
        if count() > before {
            return Poll::Ready(());
        }
        backup.as_mut().poll(cx).map(|_| panic!("it has ended without storing progress"))
    })
    .await;
}

fn objects(scratch: &Scratch) -> Vec<PathBuf> {
    fs::create_dir_all(scratch.path("backups/data")).unwrap();
    sorted_entries(&scratch.path("backups/data"))
        .iter()
        .flat_map(|folder| sorted_entries(folder))
        .collect()
}

//! A stream that is behind, beside others that are trimmed: what a real disk holds then.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use client::Transaction;
use tests::{Node, Records, TINY_FILES, millrace, run};

/// Segments are condensed one after the other: that takes so long at most.
const PATIENCE: Duration = Duration::from_secs(60);

/// Bytes of the segments, and how many of them are condensed.
fn segments(directory: &Path) -> (u64, usize) {
    let entries = fs::read_dir(directory.join("log")).unwrap().map(Result::unwrap);
    let names = entries.map(|entry| (entry.file_name().into_string().unwrap(), entry));
    let parts: Vec<_> = names
        .filter(|(name, _)| name.starts_with("segment-") || name.contains("condensed-"))
        // It may have been renamed since.
        .filter_map(|(name, entry)| Some((name, entry.metadata().ok()?.len())))
        .collect();
    let compacted = parts.iter().filter(|(name, _)| name.contains("condensed-"));
    (parts.iter().map(|(_, bytes)| bytes).sum(), compacted.count())
}

#[test]
fn one_stream_that_is_behind_leaves_room_for_others() {
    let directory = tempfile::tempdir().unwrap();
    let knobs = ["--knob", "condense_ms=20", "--knob", "tail_bytes_max=4096"];
    let mut node = Node::start(directory.path(), &[TINY_FILES, &knobs].concat());
    let (slow, kept, before) = run(async {
        let client = node.client().await;
        let slow = client.create_stream("slow").await.unwrap();
        let busy = client.create_stream("busy").await.unwrap();
        let (mut kept, mut last) = (Vec::new(), None);
        for number in 0..200 {
            let mut transaction = Transaction::new();
            // Ids would hold their segments for ten minutes.
            transaction.at_most_once().append(busy, "x".repeat(20_000));
            if number % 5 == 0 {
                kept.push(format!("{number}"));
                transaction.append(slow, kept.last().unwrap().clone());
            }
            last = Some(client.commit(transaction).await.unwrap().position.version);
        }
        let (before, _) = segments(directory.path());
        client.trim(busy, last.unwrap()).await.unwrap();
        client.close().await;
        (slow, kept, before)
    });
    let begun = Instant::now();
    while segments(directory.path()).0 > before / 3 {
        let (after, compacted) = segments(directory.path());
        let took = begun.elapsed();
        assert!(took < PATIENCE, "{after} of {before} bytes, {compacted} condensed in {took:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(segments(directory.path()).1 > 3, "{:?}", segments(directory.path()));

    for _ in 0..2 {
        run(async {
            let client = node.client().await;
            assert_eq!(Records::of(&client, &[slow]).await.values(slow), kept);
            client.close().await;
        });
        node.kill();
        node.start_again();
    }
    let log = directory.path().to_str().unwrap();
    let verified = millrace(&["inspect", "verify", "-o", "json", log]).with_code(0).json();
    assert_eq!(verified[0]["findings"], 0, "{verified:?}");
    node.stop();
}

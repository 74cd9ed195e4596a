//! The frontend and the engine. The view holds sums, so a skipped or repeated change shows.

use std::fs;
use std::process::{Command, Stdio};

use tests::{Node, examples_binary, wait_until};

use super::processes::Processes;

#[test]
fn the_engine_applies_each_statement_once_across_crashes() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(&directory.path().join("data"), &["--retention-seconds", "1"]);
    let start = |arguments| Processes::start(directory.path(), &[arguments]);
    let mut frontend = start("frontend");

    // Crashes at arbitrary points of a checkpoint.
    let mut engine = start("engine --checkpoint-ms 1");
    for id in 1..=30 {
        frontend.send(0, statement(id));
        if id % 3 == 0 {
            engine.restart(0);
        }
        if id % 5 == 0 {
            frontend.restart(0);
        }
        frontend.wait();
        commit_and_select(&mut frontend, &mut engine, id);
    }
    assert_eq!(frontend.call(0, "flush"), "ok");
    drop(engine);
    // A pull would fail if the trim overtook it.
    wait_until(|| {
        let orders = node.cli(&["stream", "describe", "orders"]).one_json();
        orders["first_offset"] == orders["next_offset"]
    });

    // Now the first 30 statements are only in the checkpoint, and the next 10 only in the log.
    let mut engine = start("engine --checkpoint-ms 3600000");
    (31..=40).for_each(|id| commit_and_select(&mut frontend, &mut engine, id));
    node.kill();
    node.start_again();
    engine.restart(0);
    let invalid = frontend.call(0, "41 insert orders ann 1; insert refunds ann 1");
    assert!(invalid.starts_with("error:"), "{invalid}");
    (40..=41).for_each(|id| commit_and_select(&mut frontend, &mut engine, id));
    drop(engine);

    // Without its checkpoint, the engine must fail rather than skip the trimmed records.
    fs::remove_file(directory.path().join("engine.json")).unwrap();
    let mut engine = Command::new(examples_binary());
    let output =
        engine.arg("engine").current_dir(&directory).stdin(Stdio::null()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("trimmed"), "{output:?}");
}

fn statement(id: u64) -> String {
    format!("{id} insert orders ann {id}; insert payments ann 3; delete payments ann 1")
}

/// Commits or repeats a statement, and expects the totals of all statements through it.
fn commit_and_select(frontend: &mut Processes, engine: &mut Processes, id: u64) {
    let response = frontend.call(0, &statement(id));
    let version = response.strip_prefix("committed at ").expect(&response);
    let version = version.trim_end_matches(" (a repeat; nothing was stored)");
    let expected = format!("ordered {}, paid {}", (1..=id).sum::<u64>(), 2 * id);
    assert_eq!(engine.call(0, &format!("select ann {version}")), expected);
}

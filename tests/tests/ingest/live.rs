//! Input that is still being written: pipes and followed files.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use common::Knobs;
use rustix::process::{Pid, Signal, kill_process};
use tests::{HANG, binary};

use crate::ingest::harness::{Harness, assert_committed, capture};

#[test]
fn a_pipe_survives_a_long_pause_and_a_node_crash() {
    let mut harness = Harness::start();
    let mut ingester = Running::start(&harness, &["-"]);
    ingester.write(&capture(1..=5));
    wait_for_numbers(&harness, 5);
    // Longer than the conflict window.
    sleep(Duration::from_micros(Knobs::default().life_versions) + Duration::from_secs(1));
    ingester.write(&capture(6..=10));
    wait_for_numbers(&harness, 10);
    ingester.write(&capture(11..=1500));
    harness.node.kill();
    harness.node.start_again();
    ingester.write(&capture(1501..=1600));
    assert_eq!(ingester.exit_code(), Some(0));
    wait_for_numbers(&harness, 1600);
}

#[test]
fn follow_reads_partial_lines_and_rotated_files() {
    let harness = Harness::start();
    let second = capture([2]);
    let (head, tail) = second.split_at(second.len() / 2);
    let path = harness.file("live.jsonl", capture([1]) + head);
    let mut old = File::options().append(true).open(&path).unwrap();
    let ingester = Running::start(&harness, &[&path, "--follow"]);
    wait_for_numbers(&harness, 1);
    fs::rename(&path, format!("{path}.1")).unwrap();
    let mut new = File::create(&path).unwrap();
    old.write_all(tail.as_bytes()).unwrap();
    wait_for_numbers(&harness, 2);
    old.write_all(capture([3]).as_bytes()).unwrap();
    new.write_all(capture([4]).as_bytes()).unwrap();
    wait_for_numbers(&harness, 4);
    kill_process(Pid::from_child(&ingester.0), Signal::TERM).unwrap();
    assert_eq!(ingester.exit_code(), Some(0));

    let ingester = Running::start(&harness, &[&path, "--follow"]);
    new.write_all(capture([5]).as_bytes()).unwrap();
    wait_for_numbers(&harness, 5);
    new.set_len(0).unwrap();
    assert_eq!(ingester.exit_code(), Some(3));
}

#[test]
fn an_overtaken_ingester_exits_without_writing() {
    let harness = Harness::start();
    let mut first = Running::start(&harness, &["-"]);
    first.write(&capture([1]));
    wait_for_numbers(&harness, 1);
    assert_committed(harness.ingest_text("s", capture(1..=3)), 2);
    first.write(&capture([2]));
    assert_eq!(first.exit_code(), Some(6));
    assert_eq!(harness.numbers("s"), [1, 2, 3]);
}

#[test]
fn follow_refuses_a_file_that_ends_before_the_position() {
    let harness = Harness::start();
    let bare = |last| capture(1..=last).replace("lsn", "unused").replace("xid", "other");
    assert_committed(harness.ingest_text("s", bare(3)), 3);
    let path = harness.file("live.jsonl", bare(2));
    assert_eq!(Running::start(&harness, &[&path, "--follow"]).exit_code(), Some(3));

    let path = harness.file("live.jsonl", bare(4));
    let _ingester = Running::start(&harness, &[&path, "--follow"]);
    wait_for_numbers(&harness, 4);
}

/// An ingester of the source `s`. It is killed when dropped.
struct Running(Child);

impl Running {
    fn start(harness: &Harness, args: &[&str]) -> Self {
        let mut command = Command::new(binary());
        command.args(["ingest", "wal2json", "--source", "s", "--prefix", "s/", "--dir"]);
        command.arg(harness.node.directory()).args(args);
        Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    }

    fn write(&mut self, text: &str) {
        self.0.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    fn exit_code(mut self) -> Option<i32> {
        drop(self.0.stdin.take());
        wait_for(|| self.0.try_wait().unwrap()).code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_for_numbers(harness: &Harness, last: u64) {
    let numbers = wait_for(|| Some(harness.numbers("s")).filter(|found| found.contains(&last)));
    assert_eq!(numbers, Vec::from_iter(1..=last));
}

fn wait_for<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANG;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "the ingester hangs");
        sleep(Duration::from_millis(50));
    }
}

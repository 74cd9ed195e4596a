//! `millrace import` commits each row once, and time slices find the rows again.

use std::process::{Child, Command, Stdio};
use std::time::Instant;

use common::catalog::Kind;
use common::{Filter, TimeKind, TimeRange};
use tests::{Ended, HANG, Records, binary, run};

use crate::ingest::harness::Harness;

const OPTIONS: [&str; 8] =
    ["--stream", "i/t", "--key", "n", "--event-time", "at", "--time-format", "epoch-s"];

/// Row `n` happened `n` hours after 1970.
fn csv(numbers: impl IntoIterator<Item = u64>) -> String {
    numbers.into_iter().fold("n,at\n".to_owned(), |text, n| text + &format!("{n},{}\n", n * 3600))
}

impl Harness {
    fn import(&self, name: &str, content: &str, options: &[&str]) -> Ended {
        self.node.try_cli(&[&["import", &self.file(name, content)], &OPTIONS[..], options].concat())
    }

    fn spawn_import(&self, path: &str, options: &[&str]) -> Child {
        let mut command = Command::new(binary());
        command
            .args(["import", path])
            .args(OPTIONS)
            .args(options)
            .arg("--dir")
            .arg(self.node.directory());
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn imported(&self) -> Vec<u64> {
        run(async {
            let client = self.node.client().await;
            let Some(stream) = client.find_stream("i/t").await.unwrap() else { return Vec::new() };
            let records = Records::of(&client, &[stream]).await;
            client.close().await;
            records.all().iter().map(|found| found.key.parse().unwrap()).collect()
        })
    }

    fn wait_for_more_rows(&self) {
        let (before, began) = (self.imported().len(), Instant::now());
        while self.imported().len() == before {
            assert!(began.elapsed() < HANG, "the import stays at {before} rows");
        }
    }
}

#[track_caller]
fn assert_imported(ended: Ended, count: u64) {
    assert_eq!(ended.with_code(0).one_json()["imported"], count);
}

#[track_caller]
fn assert_refused(ended: Ended, cause: &str) {
    let stderr = ended.with_code(3).stderr;
    assert!(stderr.contains(cause), "{stderr}");
}

#[test]
fn standard_input_resumes_like_a_file() {
    let harness = Harness::start();
    let directory = harness.node.directory().to_str().unwrap();
    let arguments = [&["import", "-", "-o", "json", "--dir", directory], &OPTIONS[..]].concat();
    for (numbers, count) in [(0..5, 5), (0..8, 3), (20..22, 2)] {
        assert_imported(tests::millrace_with_stdin(&arguments, &csv(numbers)), count);
    }
    assert_eq!(harness.imported(), Vec::from_iter((0..8).chain(20..22)));
}

#[test]
fn a_file_is_recognized_by_its_rows() {
    let harness = Harness::start();
    let all = csv(0..2000);
    assert_refused(harness.import("a.csv", &all.replace("\n1500,", "\n1500,x"), &[]), "line 1502");
    assert_imported(harness.import("a.csv", &all, &["--dry-run"]), 0);
    assert!(harness.tables("i").is_empty());

    assert_imported(harness.import("a.csv", &all, &[]), 2000);
    assert_imported(harness.import("a.csv", &all, &[]), 0);
    assert_imported(harness.import("sorted.txt", &csv((0..2000).rev()).replace(',', ";"), &[]), 0);
    assert_imported(harness.import("grown.csv", &csv(0..2100), &[]), 100);
    assert_imported(harness.import("b.csv", &csv(2100..2200), &[]), 100);

    let edited = csv((0..2100).map(|n| if n == 700 { 9000 } else { n }));
    for overlapping in [
        edited,
        all.replace('\n', ",added\n"),
        csv(0..10),
        csv(500..502),
        csv(2150..2300),
        csv(0..2200),
    ] {
        assert_refused(harness.import("c.csv", &overlapping, &[]), "input_changed");
    }
    assert_refused(harness.import("b.csv", &csv(2100..2200), &["--put"]), "other options");
    assert_refused(harness.import("b.csv", &csv(3000..3001), &[]), "same path");
    for count in [10, 0] {
        assert_imported(harness.import("c.csv", &csv(0..10), &["--allow-overlap"]), count);
    }
    assert_eq!(harness.imported(), Vec::from_iter((0..2200).chain(0..10)));

    harness.node.cli(&["stream", "delete", "i/t"]);
    assert_imported(harness.import("a.csv", &all, &[]), 2000);
}

#[test]
fn a_last_row_without_a_line_end_is_imported_and_reported_if_it_grows() {
    let harness = Harness::start();
    let ended = harness.import("a.csv", csv(0..3).trim_end(), &[]);
    assert!(ended.stderr.contains("line 4, has no line end"), "{}", ended.stderr);
    assert_imported(ended, 3);

    let ended = harness.import("a.csv", &(csv(0..3) + "3,108"), &["--allow-unterminated"]);
    assert!(!ended.stderr.contains("line end"), "{}", ended.stderr);
    assert_imported(ended, 1);
    for (name, rows) in [("a.csv", 4), ("renamed.csv", 6)] {
        assert_refused(harness.import(name, &csv(0..rows), &[]), "in line 5, has grown");
    }
    assert_eq!(harness.imported(), [0, 1, 2, 3]);
}

#[test]
fn one_shared_row_is_an_overlap_with_and_without_event_times() {
    let harness = Harness::start();
    for (stream, options) in [("plain", &[][..]), ("timed", &OPTIONS[2..])] {
        let import = |name, numbers: Vec<u64>| {
            let path = harness.file(name, csv(numbers));
            harness.node.try_cli(&[&["import", &path, "--stream", stream], options].concat())
        };
        assert_imported(import("a.csv", (0..2000).collect()), 2000);
        let refusal = "line 3 is already in the stream, at offset 700";
        assert_refused(import("b.csv", vec![3000, 700, 3001]), refusal);
        assert_imported(import("b.csv", vec![3000, 3001]), 2);
        let refusal = "line 5 is already in the stream, at offset 701";
        assert_refused(import("b.csv", vec![3000, 3001, 3002, 701]), refusal);
        // A file may repeat its own rows.
        assert_imported(import("b.csv", vec![3000, 3001, 3002, 3000]), 2);
    }
}

#[test]
fn overlapping_files_that_are_imported_at_the_same_time_are_reported() {
    for (shared, code) in [(&[][..], 0), (&[397], 3)] {
        let harness = Harness::start();
        let slow = harness.spawn_import(&harness.file("a.csv", csv(0..400)), &["--rate", "50"]);
        harness.wait_for_more_rows();
        let pid = slow.id().to_string();
        let signal = |name: &str| {
            assert!(Command::new("kill").arg(name).arg(&pid).status().unwrap().success())
        };
        signal("-STOP");
        let other = harness.import("b.csv", &csv([&[1000], shared, &[1001]].concat()), &[]);
        signal("-CONT");
        let ended = slow.wait_with_output().unwrap();
        assert_imported(other, shared.len() as u64 + 2);
        let stderr = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(code), "{stderr}");
        assert_eq!(stderr.contains("at the same time"), code == 3, "{stderr}");
    }
}

#[test]
fn a_rerun_reports_the_overlap_that_a_killed_import_has_missed() {
    let harness = Harness::start();
    let path = harness.file("a.csv", csv(0..400));
    let mut killed = harness.spawn_import(&path, &["--rate", "50"]);
    harness.wait_for_more_rows();
    killed.kill().unwrap();
    killed.wait().unwrap();
    assert_imported(harness.import("b.csv", &csv([1000, 0, 1001]), &["--allow-overlap"]), 3);
    // The first of these stores the remaining rows, and the second finds the file complete.
    for _ in 0..2 {
        assert_refused(harness.import("a.csv", &csv(0..400), &[]), "repeats the row in line 2");
        assert_eq!(harness.imported().len(), 403);
    }
    assert_imported(harness.import("a.csv", &csv(0..400), &["--allow-overlap"]), 0);
    assert_imported(harness.import("a.csv", &csv(0..400), &[]), 0);
}

#[test]
fn puts_do_not_replace_the_values_of_live_writers() {
    let harness = Harness::start();
    for kind in [Kind::Plain, Kind::Table] {
        let stream = harness.create("i/t", kind);
        assert_imported(harness.import("a.csv", &csv(0..2000), &["--put"]), 2000);
        let path = harness.file("b.csv", csv(2000..4000));
        let importer = harness.spawn_import(&path, &["--put", "--rate", "5"]);
        harness.wait_for_more_rows();
        harness.with_client(async |client| {
            let mut transaction = client.transaction();
            transaction.put(stream, "3999", "live");
            transaction.commit().await.unwrap();
        });
        let stderr = String::from_utf8(importer.wait_with_output().unwrap().stderr).unwrap();
        assert!(stderr.contains("--overwrite"), "{stderr}");
        assert_eq!(harness.imported().iter().filter(|n| **n == 3999).count(), 1);
        let rest = 4001 - harness.imported().len() as u64;
        assert_imported(harness.import("b.csv", &csv(2000..4000), &["--put", "--overwrite"]), rest);
        harness.assert_protected(&format!("__import/{}", stream.0));
        harness.node.cli(&["stream", "delete", "i/t"]);
    }
    harness.create("i/t", Kind::Table);
    assert_refused(harness.import("a.csv", &csv(0..1), &[]), "give --key and --put");
}

#[test]
fn kills_and_concurrent_importers_leave_each_row_once() {
    let mut harness = Harness::start();
    let path = harness.file("a.csv", csv(0..20_000));
    let mut importer = harness.spawn_import(&path, &["--rate", "20"]);
    harness.wait_for_more_rows();
    harness.node.kill();
    harness.node.start_again();
    harness.wait_for_more_rows();
    importer.kill().unwrap();
    importer.wait().unwrap();

    let other_file = harness.spawn_import(&harness.file("b.csv", csv(20_000..30_000)), &[]);
    for rival in [(); 3].map(|()| harness.spawn_import(&path, &[])) {
        let ended = rival.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success() || stderr.contains("another process"), "{stderr}");
    }
    assert!(other_file.wait_with_output().unwrap().status.success());
    let (a, b): (Vec<_>, Vec<_>) = harness.imported().into_iter().partition(|n| *n < 20_000);
    assert!(a.into_iter().chain(b).eq(0..30_000));
}

#[test]
fn a_time_slice_has_imported_rows_and_single_repairs() {
    let mut harness = Harness::start();
    assert_imported(harness.import("a.csv", &csv(0..30_000), &[]), 30_000);
    let live = harness.node.cli(&["append", "i/t", "live"]).one_json();
    harness.node.cli(&["append", "i/t", "repair", "--event-time", "1971-01-01T12:00:00+02:00"]);
    harness.node.kill();
    harness.node.start_again();

    let offsets = |options: &[&str]| -> Vec<u64> {
        let records = harness.node.cli(&[&["pull", "i/t"], options].concat()).json();
        records.iter().map(|record| record["offset"].as_u64().unwrap()).collect()
    };
    let day = Vec::from_iter((8760..8784).chain([30_001]));
    assert_eq!(offsets(&["--since", "1971-01-01", "--until", "1971-01-02"]), day);
    assert_eq!(offsets(&["--until", "@7200", "--header", "backfill=true"]), [0, 1]);
    let live_us = live["commit_time_us"].as_u64().unwrap();
    let since = format!("@{}.{:06}", live_us / 1_000_000, live_us % 1_000_000);
    assert_eq!(offsets(&["--since", &since]), [30_000]);
    assert_eq!(offsets(&["--since", &since, "--by", "commit"]), [30_000, 30_001]);
    assert_eq!(
        harness.node.try_cli(&["pull", "i/t", "--since", "@2", "--until", "@1"]).code,
        Some(2)
    );

    run(async {
        let client = harness.node.client().await;
        let stream = client.find_stream("i/t").await.unwrap().unwrap();
        let [since, until] = [8760, 8784].map(|hours| Some(hours * 3_600_000_000));
        let filter = Filter::new().within(TimeRange::new(TimeKind::Event, since, until));
        let (mut slice, mut found) =
            (client.handle().slice(stream, filter).await.unwrap(), Vec::new());
        while let Some(batches) = slice.next().await.unwrap() {
            found.extend(
                batches.iter().flat_map(|batch| batch.records().unwrap()).map(|of| of.offset.0),
            );
        }
        assert_eq!(found, day);
    });
}

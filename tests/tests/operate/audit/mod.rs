//! `serve --audit` and `millrace audit`, on a single node and on clusters.

mod cluster;
mod space;

use audit::{Batch, Verdict, Verifier};
use client::async_client::Client;
use client::{AuditItem, Error, Transaction};
use common::{Code, Position, StreamId, Version};
use serde_json::{Value, json};
use tests::{Ended, Node, run};

/// Commits a write of `key`, then a transaction that read the key before. Returns the winner.
async fn lose_a_race(client: &Client, key: &[u8]) -> Position {
    loop {
        let mut transaction = Transaction::new();
        transaction.read_version(client.read_version().await.unwrap());
        transaction.read_point(key).write_point(key);
        let outcomes = (client.commit(transaction.clone()).await, client.commit(transaction).await);
        // An overloaded host can miss the conflict window.
        if let (Ok(winner), Err(error)) = outcomes
            && error.code() == Code::Conflict
        {
            return winner.position;
        }
    }
}

fn race(node: &Node, key: &[u8]) -> Position {
    run(async { lose_a_race(&node.client().await, key).await })
}

fn verify(node: &Node, options: &[&str]) -> Ended {
    node.try_cli(&[&["audit", "verify"], options].concat())
}

fn gap_reasons(report: &Value) -> Vec<&str> {
    let gaps = report["first_gaps"].as_array().unwrap();
    gaps.iter().map(|gap| gap["reason"].as_str().unwrap()).collect()
}

#[test]
fn conflicts_name_the_hottest_keys_and_the_winner() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--audit"]);
    let seats = run(async { node.client().await.create_stream("seats").await.unwrap() });
    let hostile = b"\x1b[2J\n\xfe\\x41";
    race(&node, hostile);
    race(&node, hostile);
    let winner = race(&node, &client::conflict_key(seats, b"12A"));

    let report = verify(&node, &["--strict"]).with_code(0).one_json();
    assert_eq!((&report["conflicts"], &report["mismatches"]), (&json!(3), &json!(0)));
    let found = node.cli(&["audit", "conflicts"]).one_json();
    let (hottest, escaped) = (&found["hot_keys"][0], r"\x1b[2J\x0a\xfe\x5cx41");
    assert_eq!((&hottest["key"], &hottest["conflicts"]), (&json!(escaped), &json!(2)));
    let last = &found["aborted"][2];
    assert_eq!(last["winner"], json!({"version": winner.version.0, "index": winner.index}));
    assert_eq!((&last["stream"], &last["record_key"]), (&json!("seats"), &json!("12A")));
    let at = node.cli(&["audit", "conflicts", "--at", &format!("v{}", last["version"])]);
    assert_eq!(at.one_json()["aborted"], json!([last]));
    let path = directory.path().to_str().unwrap();
    let text = tests::millrace(&["audit", "conflicts", "--dir", path]).with_code(0).stdout;
    assert!(text.contains(escaped) && text.contains(&format!("lost to {winner}")), "{text}");

    assert_eq!(verify(&node, &["--through", &u64::MAX.to_string()]).code, Some(3));
    assert_eq!(verify(&node, &["--after", "9", "--through", "8"]).code, Some(2));
}

#[test]
fn every_altered_verdict_of_a_real_log_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--audit"]);
    race(&node, b"k");
    let mut records = Vec::new();
    run(async {
        let client = node.client().await;
        let end = client.read_version().await.unwrap();
        let keep = |item: AuditItem<'_>| {
            let AuditItem::Record(version, value) = item else { panic!("{item:?}") };
            records.push((version.0, value.to_vec()));
            Ok::<(), Error>(())
        };
        client.handle().read_audit((Version::ZERO, end), end, keep).await.unwrap();
    });
    let batches = records.iter().map(|(version, value)| Batch::decode(*version, value).unwrap());
    let batches = Vec::from_iter(batches);
    let first_mismatch = |batches: &[Batch<'_>]| {
        let mut verifier = Verifier::new(0, u64::MAX);
        batches.iter().for_each(|batch| verifier.check(batch, |_| {}).unwrap());
        verifier.finish().first_mismatches.first().map(|found| found.position.version)
    };
    assert_eq!(first_mismatch(&batches), None);
    let mut alterations = 0;
    for at in (0..batches.len()).filter(|at| !batches[*at].transactions.is_empty()) {
        for verdict in [Verdict::Committed, Verdict::Conflict, Verdict::TooOld, Verdict::LaneBroken]
        {
            let mut altered = batches.clone();
            if std::mem::replace(&mut altered[at].transactions[0].verdict, verdict) != verdict {
                assert_eq!(first_mismatch(&altered), Some(batches[at].version), "{verdict:?}");
                alterations += 1;
            }
        }
    }
    assert!(alterations >= 6, "{alterations}");
}

#[test]
fn clients_cannot_write_the_stream() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--audit"]);
    for command in [&["append", "__audit", "forged"], &["stream", "create", "__audit"]] {
        let refused = node.try_cli(command).with_code(3);
        assert!(refused.stderr.contains("system_stream"), "{refused:?}");
    }
    let described = node.cli(&["stream", "describe", "__audit"]).one_json();
    assert!(described["bytes"].as_u64() > Some(0), "{described}");
}

#[test]
fn times_without_audit_and_trims_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let mut reports = Vec::new();
    for (options, code) in [(&[][..], 1), (&["--audit"], 0), (&[], 0), (&["--audit"], 0)] {
        let node = Node::start(directory.path(), options);
        race(&node, b"k");
        reports.push(verify(&node, &[]).with_code(code).one_json());
        assert_eq!(verify(&node, &["--strict"]).code, Some(1));
        node.stop();
    }
    let seen = reports.iter().map(|report| (report["conflicts"].as_u64(), gap_reasons(report)));
    let off = |count| vec!["audit_off"; count];
    let expected = [(Some(0), off(1)), (Some(1), off(1)), (Some(1), off(2)), (Some(2), off(2))];
    assert_eq!(Vec::from_iter(seen), expected);

    let node = Node::start(directory.path(), &["--audit"]);
    let through = reports[3]["through"].to_string();
    assert_eq!(verify(&node, &["--strict", "--after", &through]).code, Some(0));
    node.cli(&["audit", "trim", "--through", &reports[1]["through"].to_string()]);
    let report = verify(&node, &[]).with_code(0).one_json();
    assert_eq!((&report["conflicts"], gap_reasons(&report)[0]), (&json!(1), "trimmed"));
    node.cli(&["audit", "trim", "--all"]);
    assert_eq!(node.cli(&["audit", "conflicts"]).one_json()["conflicts"], 0);
}

#[test]
fn a_restored_backup_verifies_even_after_a_trim_between_backups() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let node = Node::start(path("data").as_ref(), &["--audit"]);
    node.cli(&["backup", &path("backups")]);
    race(&node, b"trimmed");
    node.cli(&["audit", "trim", "--all"]);
    race(&node, b"kept");
    let middle = race(&node, b"cut").version.to_string();
    node.cli(&["backup", &path("backups")]);
    for (name, options, conflicts) in
        [("end", &[][..], 2), ("middle", &["--to-version", &middle], 1)]
    {
        let restore = ["restore", &path("backups"), "--dir", &path(name)];
        let ended = tests::millrace(&[&restore, options].concat());
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let restored = Node::start(path(name).as_ref(), &["--audit"]);
        let report = verify(&restored, &[]).with_code(0).one_json();
        assert_eq!((&report["conflicts"], gap_reasons(&report)[0]), (&json!(conflicts), "trimmed"));
    }
}

#[test]
fn the_benchmark_compares_both_sides() {
    let args = ["bench", "audit", "--round-ms", "50", "--clients", "8", "-o", "json"];
    let result = tests::millrace(&args).with_code(0).one_json();
    assert!(result["throughput_on_over_off"].as_f64() > Some(0.0), "{result}");
    let count = |log: &str, key: &str| result[log][key].as_u64().unwrap();
    assert!(count("long_log", "transactions") > count("short_log", "transactions"), "{result}");
    assert!(count("long_log", "peak_rss_bytes") > 0, "{result}");
}

async fn audit_bytes(client: &Client) -> u64 {
    let committed = client.read_version().await.unwrap();
    client.describe_at([StreamId::AUDIT], committed).await.unwrap()[0].bytes
}

//! Clusters whose archive is in an S3 server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use common::record::Record;
use tests::faulty_s3::{self, Fault};
use tests::{Cluster, RegisterServer, Roles, S3_KEY, Site};

use super::*;
use crate::kafka::wire::{Wire, batch};
use crate::operate::growth::wait_until_none_absent;

pub(super) const LOCATION: &str = "s3://backups/history";

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn twenty_budgets_survive_kills_a_replacement_and_the_loss_of_all_disks_and_the_register() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let (endpoint, home) = (server.url_at(server.port()), tempfile::tempdir().unwrap());
    let mut cluster =
        start_cluster(home.path(), &endpoint, &[TINY_FILES, QUICK, &[BUDGET]].concat());
    let mut history = run(async { History::create(&cluster.client(&[1]).await, 0).await });
    for id in 1..=3 {
        run(async { history.write(&cluster.client(&[1, 2, 3]).await, 5 * BUDGET_COMMITS).await });
        cluster.kill(id);
        run(async {
            history.write(&cluster.client(&[id % 3 + 1]).await, 2 * BUDGET_COMMITS).await
        });
        cluster.start(id);
        wait_until_none_absent(&cluster);
    }
    (1..=3).for_each(|id| {
        drop(cluster.wait_for(id, "evicted", |of| is_evicted(&of["archive"], &history)))
    });

    replace_node_3(&mut cluster);
    let copied_bytes =
        number(&cluster.wait_for(4, "its status", |_| true)["counters"], "copied_bytes");
    assert!(copied_bytes < 2 * BUDGET_BYTES, "{copied_bytes} bytes were copied");
    cluster.kill(1);
    run(async { history.check(&cluster.client(&[2]).await).await });
    drop((cluster, home));

    let (directory, second) = (scratch.text("new"), "s3://backups/second");
    let restore = ["restore", LOCATION, "--dir", &directory, "--archive", second];
    let report =
        crate::operate::backup::s3::millrace(&endpoint, S3_KEY, &restore).with_code(0).one_json();
    assert!(number(&report, "bytes") < BUDGET_BYTES, "{report}");
    let node = scratch.start("new", &["--archive", second, "--s3-endpoint", &endpoint, BUDGET]);
    run(async { history.write(&node.client().await, 2).await });
    history.check_on(&node);
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn commits_continue_while_the_bucket_is_down_and_a_pull_waits_for_it() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let is_down = Arc::new(AtomicBool::new(false));
    let (seen, mut count) = (Arc::clone(&is_down), 0);
    let endpoint = faulty_s3::start(server.port(), move |_| {
        count += 1;
        match count % 23 {
            _ if seen.load(Ordering::Relaxed) => Some(Fault::Refuse(503, "SlowDown")),
            0 => Some(Fault::FailLate),
            11 => Some(Fault::CutResponse),
            _ => None,
        }
    });
    let node = scratch.start("old", &["--archive", LOCATION, "--s3-endpoint", &endpoint, BUDGET]);
    let mut history =
        run(async { History::create(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);

    is_down.store(true, Ordering::Relaxed);
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    std::thread::scope(|scope| {
        let (failures, reader) =
            (number(&status(&node), "failures"), scope.spawn(|| history.check_on(&node)));
        wait_until(|| number(&status(&node), "failures") > failures + 3);
        let status = node.cli(&["status"]).one_json();
        assert!(status["health"]["problems"].to_string().contains("archive_failing"), "{status}");
        assert!(
            number(&status["archive"], "local_bytes") > 2 * BUDGET_BYTES && !reader.is_finished()
        );
        is_down.store(false, Ordering::Relaxed);
    });
    wait_until_evicted(&node, &history);
    history.check_on(&node);
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn archiving_continues_after_a_failed_upload_although_deletions_are_denied() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let refuses_put = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&refuses_put);
    let endpoint = faulty_s3::start(server.port(), move |request| {
        let is_upload = request.starts_with("PUT") && request.contains("/objects/");
        let is_denied = request.starts_with("DELETE")
            || request.starts_with("POST")
            || (is_upload && seen.swap(false, Ordering::Relaxed));
        is_denied.then_some(Fault::Refuse(403, "AccessDenied"))
    });
    let node = scratch.start("old", &["--archive", LOCATION, "--s3-endpoint", &endpoint, BUDGET]);
    let mut history = run(async { History::create(&node.client().await, BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    refuses_put.store(true, Ordering::Relaxed);
    run(async { history.write(&node.client().await, 2 * BUDGET_COMMITS).await });
    wait_until_evicted(&node, &history);
    assert!(!refuses_put.load(Ordering::Relaxed), "an upload has failed");
    history.check_on(&node);
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn a_gateway_that_starts_during_an_outage_serves_what_is_on_the_disk() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let is_down = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_down);
    let endpoint = faulty_s3::start(server.port(), move |_| {
        seen.load(Ordering::Relaxed).then_some(Fault::Refuse(503, "SlowDown"))
    });
    let mut node = scratch.start(
        "old",
        &["--archive", LOCATION, "--s3-endpoint", &endpoint, BUDGET, "--kafka=127.0.0.1:0"],
    );
    node.cli(&["stream", "create", "compacted"]);
    assert_eq!(
        Wire::connect(&node).produce("compacted", batch(&[Record::put("k", "v")], None)),
        Ok(0)
    );
    node.cli(&["stream", "compact", "compacted"]);
    node.cli(&["stream", "create", "recent"]);
    assert_eq!(Wire::connect(&node).commit_offset("recent", 0), 0);
    let history = run(async {
        let client = node.client().await;
        let state = client.find_stream(kafka::STATE_STREAM).await.unwrap().unwrap();
        client.compact_stream(state).await.unwrap().unwrap();
        History::create(&client, 2 * BUDGET_COMMITS).await
    });
    wait_until_evicted(&node, &history);
    is_down.store(true, Ordering::Relaxed);
    node.kill();
    node.start_again();

    let (mut wire, record) = (Wire::connect(&node), Record::put("k", "v"));
    assert_eq!(wire.produce("recent", batch(core::slice::from_ref(&record), Some(0))), Ok(0));
    // Each attempt to read the snapshot fails, but the fetches do not wait for one.
    assert_ne!(wire.fetch("compacted", 0).error_code, 0);
    let failures = number(&status(&node), "failures");
    assert!((0..20).all(|_| wire.fetch("compacted", 0).error_code != 0));
    assert!(number(&status(&node), "failures") < failures + 20);
    assert_eq!(wire.read_all("recent"), [(0, record.clone())]);
    is_down.store(false, Ordering::Relaxed);
    wait_until(|| wire.fetch("compacted", 0).error_code == 0);
    assert_eq!(wire.read_all("compacted"), [(0, record)]);
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn an_archiver_whose_uploads_are_denied_hands_over() {
    let scratch = Scratch::new();
    let server = RegisterServer::s3();
    let denied = Arc::new(AtomicU64::new(0));
    let mut site = Site::loopback(scratch.0.path(), 3);
    site.options = [TINY_FILES, QUICK, &["--archive", LOCATION]]
        .concat()
        .into_iter()
        .map(String::from)
        .collect();
    let mut cluster = Cluster::at(scratch.0.path(), Roles::all(3), site);
    for id in 1..=3 {
        let denied = Arc::clone(&denied);
        let endpoint = faulty_s3::start(server.port(), move |request| {
            let is_denied = request.starts_with("PUT") && denied.load(Ordering::Relaxed) == id;
            is_denied.then_some(Fault::Refuse(403, "AccessDenied"))
        });
        cluster.start_with_more(id, &["--s3-endpoint", &endpoint]);
    }
    (1..=3).for_each(|id| cluster.wait_until_serving(id));
    let mut history = run(async { History::create(&cluster.client(&[1]).await, 1).await });
    cluster.wait_for(1, "archived", |status| is_evicted(&status["archive"], &history));
    let archives = |id: &u64| {
        cluster.try_status(*id).is_some_and(|status| status["archive"]["is_archiver"] == true)
    };
    wait_until(|| {
        (1..=3).find(archives).inspect(|id| denied.store(*id, Ordering::Relaxed)).is_some()
    });
    run(async { history.write(&cluster.client(&[1]).await, 1).await });
    cluster
        .wait_for(1, "archived by another node", |status| is_evicted(&status["archive"], &history));
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn a_server_that_refuses_conditional_uploads_is_refused_at_the_start() {
    let scratch = Scratch::new();
    let server = RegisterServer::s3();
    let endpoint = faulty_s3::start(server.port(), |request| {
        request
            .to_lowercase()
            .contains("if-none-match")
            .then_some(Fault::Refuse(501, "NotImplemented"))
    });
    let started =
        Node::try_start(&scratch.path("old"), &["--archive", LOCATION, "--s3-endpoint", &endpoint]);
    assert_failed(&started.map(drop).unwrap_err(), "archive_location");
}

pub(super) fn start_cluster(directory: &Path, endpoint: &str, options: &[&str]) -> Cluster {
    let options = [&["--archive", LOCATION, "--s3-endpoint", endpoint], options].concat();
    let site = Site {
        options: options.into_iter().map(String::from).collect(),
        ..Site::loopback(directory, 3)
    };
    Cluster::at(directory, Roles::all(3), site).started()
}

/// Kills node 3, and returns when the new node 4 has its streams.
pub(super) fn replace_node_3(cluster: &mut Cluster) {
    cluster.start_joining(4);
    cluster.wait_until_serving(4);
    cluster.kill(3);
    wait_until(|| cluster.cli(&["node", "remove", "3", "--wait=30"]).code == Some(0));
    wait_until_none_absent(cluster);
}

//! Backups in an S3 server that fails.

use std::collections::BTreeMap;

use tests::faulty_s3::{self, Fault};
use tests::{RegisterServer, S3_KEY, run};

use super::s3::millrace;
use super::{Scratch, append_large, assert_refused, pull};

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn every_request_is_retried_after_each_transient_fault() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let (node, port) = (scratch.start("old", &[]), server.port());
    node.cli(&["stream", "create", "orders"]);
    node.cli(&["append", "orders", "first", "second"]);
    // Four failures in a row are more than `object_store` retries.
    let faults = [
        ("conflict", Fault::Refuse(409, "ConditionalRequestConflict"), 1),
        ("timeout", Fault::Refuse(400, "RequestTimeout"), 1),
        ("outage", Fault::Refuse(503, "SlowDown"), 4),
        ("late", Fault::FailLate, 1),
        ("cut", Fault::CutResponse, 4),
    ];
    let try_fault = |(name, fault, count)| {
        let mut seen = BTreeMap::<_, u32>::new();
        let endpoint = faulty_s3::start(port, move |head| {
            let seen = seen
                .entry((head.lines().next()?.to_owned(), head.contains("if-none-match")))
                .or_default();
            *seen += 1;
            (*seen <= count).then_some(fault)
        });
        let (target, s3) = (format!("s3://backups/{name}"), |args: &[&str]| {
            millrace(&endpoint, S3_KEY, args).with_code(0).one_json()
        });
        for number in [1, 2] {
            assert_eq!(
                s3(&["backup", &target, "--dir", &scratch.text("old")])["backup"],
                number,
                "{name}"
            );
        }
        assert_eq!(s3(&["backup", "prune", &target, "--keep=1"])["removed"], 1, "{name}");
        assert_eq!(s3(&["restore", &target, "--dir", &scratch.text(name)])["records"], 2, "{name}");
    };
    std::thread::scope(|scope| drop(faults.map(|fault| scope.spawn(move || try_fault(fault)))));
    assert_eq!(pull(&scratch.start("cut", &[]), "orders"), pull(&node, "orders"));
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn a_server_may_demand_or_refuse_checksums_and_a_backup_resumes_after_a_long_outage() {
    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let (node, target) = (scratch.start("old", &[]), "s3://backups/log");
    let back_up = |is_refused: fn(&str) -> bool, fault| {
        let decide =
            move |head: &str| (head.starts_with("PUT") && is_refused(head)).then_some(fault);
        let command = ["backup", target, "--s3-retry-seconds=1", "--dir", &scratch.text("old")];
        millrace(&faulty_s3::start(server.port(), decide), S3_KEY, &command)
    };
    let invalid = Fault::Refuse(400, "InvalidRequest");
    let _ = back_up(|head| !head.contains("x-amz-checksum-"), invalid).with_code(0);
    let _ = back_up(|head| head.contains("x-amz-checksum-"), invalid).with_code(0);
    let refused = back_up(|_| true, invalid).with_code(4).stderr;
    assert!(refused.contains("InvalidRequest") && !refused.contains("retrying"), "{refused}");

    run(async { append_large(&node.client().await, 30).await });
    let failed = back_up(|head| head.contains("/00000003 "), Fault::Refuse(503, "SlowDown"));
    assert_refused(failed, 4, &["backup_store", "retrying", "SlowDown"]);
    let resumed = back_up(|head| head.contains("/00000000 "), invalid).with_code(0).one_json();
    assert_eq!((&resumed["backup"], &resumed["records"]), (&3.into(), &150.into()));
    let verified = millrace(&server.url_at(server.port()), S3_KEY, &["backup", "verify", target]);
    assert_eq!(verified.with_code(0).json().len(), 3);
}

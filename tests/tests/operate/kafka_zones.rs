//! Kafka clients of a cluster from `cluster init`: racks, and passwords beside certificates.

use kafka::protocol::messages::MetadataRequest;
use tests::{millrace_with_stdin, wait_until};

use crate::kafka::wire::{Wire, fetch_request};
use crate::operate::deployment::Deployment;
use crate::operate::reload::{API_VERSIONS, exchange, log_in};

#[test]
fn a_consumer_is_sent_to_the_replica_in_its_rack() {
    let deployment = Deployment::init(2, &["--kafka-port", "19092"]);
    let mut nodes = ["node-1", "node-2"].map(|name| deployment.serve(name, &[]));
    let serving = nodes.each_mut().map(|node| node.serving());
    let broker = |id: i32| {
        Wire(deployment.tcp(serving[id as usize - 1]["kafka"].as_str().unwrap(), Some("admin")))
    };
    let _ = deployment.cli(&["stream", "create", "t"]).with_code(0);
    let _ = deployment.cli(&["append", "t", "x"]).with_code(0);
    let metadata = || broker(1).call(&MetadataRequest::default().with_topics(None));
    wait_until(|| metadata().brokers.len() == 2);
    let racks = metadata().brokers.into_iter().map(|broker| broker.rack.unwrap().to_string());
    assert_eq!(Vec::from_iter(racks), ["rack 1", "rack 2"]);

    let fetch = |at, rack: i32| {
        let request = fetch_request("t", 0).with_rack_id(format!("rack {rack}").into());
        let data = broker(at).call(&request).responses.remove(0).partitions.remove(0);
        (data.preferred_read_replica.0, data.records.is_some_and(|records| !records.is_empty()))
    };
    let leader = metadata().topics[0].partitions[0].leader_id.0;
    let other = 3 - leader;
    assert_eq!(fetch(leader, other), (other, false));
    assert_eq!([fetch(other, other), fetch(leader, leader), fetch(leader, 9)], [(-1, true); 3]);
}

#[test]
fn a_password_or_a_certificate_suffices_unless_both_are_required() {
    let deployment = Deployment::init(1, &["--kafka-port", "19092"]);
    let users = deployment.path("users");
    let _ = millrace_with_stdin(&["kafka", "user", "add", "admin", "--file", &users], "password\n")
        .with_code(0);
    for (options, one_suffices) in [(&[][..], true), (&["--kafka-auth", "both"], false)] {
        let mut node = deployment.serve("node-1", &[&["--kafka-users", &users], options].concat());
        let serving = node.serving();
        let is_served = |certificate, user: Option<&str>| {
            let mut socket = deployment.tcp(serving["kafka"].as_str().unwrap(), certificate);
            exchange(&mut socket, API_VERSIONS).is_ok()
                && user.is_none_or(|user| log_in(&mut socket, user).is_ok())
                && Wire(socket).try_call(&MetadataRequest::default()).is_some()
        };
        for _reload in 0..2 {
            let admin = Some("admin");
            assert_eq!([is_served(admin, None), is_served(None, admin)], [one_suffices; 2]);
            assert!(
                is_served(admin, admin)
                    && !is_served(None, None)
                    && !is_served(admin, Some("other"))
            );
            node.reload();
        }
    }
}

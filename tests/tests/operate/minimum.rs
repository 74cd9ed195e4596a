//! `min_replicas` in a cluster from `cluster init`, and what its nodes say about absent replicas.

use serde_json::{Value, json};
use tests::wait_until;

use crate::operate::deployment::{Deployment, Process, get, https};

fn serve(deployment: &Deployment, id: usize, options: &[&str]) -> Process {
    deployment.serve(&format!("node-{id}"), options)
}

fn three_nodes() -> (Deployment, [Process; 3]) {
    let deployment = Deployment::init(3, &[]);
    let mut nodes = [1, 2, 3].map(|id| serve(&deployment, id, &[]));
    nodes.iter_mut().for_each(|node| drop(node.serving()));
    let _ = deployment.cli(&["stream", "create", "s"]).with_code(0);
    let _ = deployment.cli(&["append", "s", "on three"]).with_code(0);
    (deployment, nodes)
}

fn status(deployment: &Deployment) -> Value {
    deployment.cli(&["status", "--connect", &deployment.addresses[0]]).one_json()
}

fn values(deployment: &Deployment, code: i32) -> Vec<Value> {
    let pulled = deployment.cli(&["pull", "s"]).with_code(code).json();
    pulled.iter().map(|record| record["value"].clone()).collect()
}

#[test]
fn below_the_minimum_writes_are_refused_by_name_until_it_is_lowered() {
    let (deployment, [_first, second, third]) = three_nodes();
    assert_eq!(status(&deployment)["plan"]["min_replicas"], 2);
    drop(third);
    let _ = deployment.cli(&["append", "s", "on two"]).with_code(0);
    for (minimum, code) in
        [("3", "node_needed"), ("4", "invalid_configuration"), ("0", "invalid_configuration")]
    {
        let refused = deployment.cli(&["cluster", "configure", "--min-replicas", minimum]);
        assert!(refused.code != Some(0) && refused.stderr.contains(code), "{}", refused.stderr);
    }
    assert_eq!(values(&deployment, 0), ["on three", "on two"]);

    drop(second);
    wait_until(|| status(&deployment)["health"]["problems"][0]["code"] == "not_enough_replicas");
    let refused = deployment.cli(&["append", "s", "never"]).with_code(4);
    assert!(refused.stderr.contains("303 not_enough_replicas"), "{}", refused.stderr);
    assert_eq!(values(&deployment, 4), ["on three", "on two"], "readable, but perhaps not all");

    let lowered = deployment.cli(&["cluster", "configure", "--min-replicas", "1"]).with_code(0);
    assert_eq!(lowered.one_json()["min_replicas"], 1);
    let _ = deployment.cli(&["append", "s", "on one"]).with_code(0);
    assert_eq!(values(&deployment, 0), ["on three", "on two", "on one"]);
}

/// The third node lags, and barely catches up.
fn with_throttled_replica() -> (Deployment, [Process; 3]) {
    let (deployment, [first, second, third]) = three_nodes();
    drop(third);
    let value = "x".repeat(20_000);
    for _ in 0..10 {
        let _ = deployment.cli(&["append", "s", &value]).with_code(0);
    }
    let throttled = serve(&deployment, 3, &["--knob", "copy_bytes_per_second=100"]);
    (deployment, [first, second, throttled])
}

#[test]
fn writes_are_refused_by_name_during_a_catch_up_which_an_intact_replica_overtakes() {
    let (deployment, [_first, second, _throttled]) = with_throttled_replica();
    wait_until(|| std::net::TcpStream::connect(https(&deployment.addresses[2])).is_ok());
    drop(second);
    wait_until(|| status(&deployment)["health"]["problems"][0]["code"] == "not_enough_replicas");
    let refused = deployment.cli(&["append", "s", "never"]).with_code(4);
    assert!(refused.stderr.contains("303 not_enough_replicas"), "{}", refused.stderr);

    let mut second = serve(&deployment, 2, &[]);
    second.serving();
    let _ = deployment.cli(&["append", "s", "last"]).with_code(0);
    assert_eq!(values(&deployment, 0).len(), 12);
}

#[test]
fn a_replica_that_is_behind_restores_the_minimum_and_is_ready_only_then() {
    let (deployment, [_first, second, throttled]) = with_throttled_replica();
    let readyz = || get(deployment.tcp(&https(&deployment.addresses[2]), None), "/readyz").unwrap();
    wait_until(|| std::net::TcpStream::connect(https(&deployment.addresses[2])).is_ok());
    wait_until(|| readyz().contains("log_server_absent"));
    assert!(readyz().starts_with("HTTP/1.1 503"));

    drop((throttled, second));
    let mut third = serve(&deployment, 3, &[]);
    third.serving();
    let _ = deployment.cli(&["append", "s", "last"]).with_code(0);
    assert_eq!(status(&deployment)["plan"]["absent"], json!(["n2"]));
    assert_eq!(values(&deployment, 0).len(), 12);
    wait_until(|| readyz().starts_with("HTTP/1.1 200"));
}

#[test]
fn a_clean_stop_is_logged_as_one() {
    let (_deployment, [first, _second, third]) = three_nodes();
    third.terminate();
    wait_until(|| first.stderr().contains("n3 has stopped"));
    assert!(!first.stderr().contains("node_lost"), "{}", first.stderr());
}

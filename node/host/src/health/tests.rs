//! Verdicts, events and rates for made-up statuses.

use std::sync::Arc;

use serde_json::{Value, json};
use status::{Status, Tolerance, Verdict};

use super::*;

/// The statuses of three healthy nodes with replication 2, led by n1.
fn three_nodes() -> Vec<Value> {
    let status = |id: u64| {
        let link = |to| json!({"node": format!("n{to}"), "state": "up", "incarnation": 1});
        json!({
            "node": format!("n{id}"), "incarnation": 1, "epoch": 4, "serving": true,
            "roles": ["log_server"],
            "plan": {"leader": "n1", "log_servers": ["n1", "n2", "n3"], "replication": 2},
            "recovery": {
                "phase": if id == 1 { "serving" } else { "following" },
                "epoch": if id == 1 { 4 } else { 0 },
            },
            "register": {"state": "reachable"},
            "cluster": {"nodes": (1..=3).filter(|to| *to != id).map(link).collect::<Vec<_>>()},
        })
    };
    (1..=3).map(status).collect()
}

/// As n2 sees them. Its links are to n1 and n3, in that order.
fn overview(nodes: &[Value]) -> Overview {
    let summaries = nodes.iter().map(|status| Status::parse(&status.to_string()).unwrap());
    let heard = summaries.map(|summary| (summary.node.clone(), Arc::new(summary))).collect();
    Overview::new(Status::parse(&nodes[1].to_string()).unwrap(), &heard)
}

/// The verdict, the tolerated failures of any node and the codes of the problems.
fn judged(change: impl FnOnce(&mut [Value])) -> (Verdict, usize, Vec<&'static str>) {
    let mut nodes = three_nodes();
    change(&mut nodes);
    let health = overview(&nodes).health();
    let codes = health.problems.into_iter().map(|problem| &*problem.code.leak()).collect();
    (health.verdict, health.tolerates.nodes, codes)
}

fn cut(nodes: &mut [Value], link: usize) {
    nodes[1]["cluster"]["nodes"][link]["state"] = json!("waiting");
}

#[test]
fn tolerance_is_the_least_of_replicas_and_candidates_that_reach_the_register() {
    let all = Tolerance { nodes: 1, log_servers: 1, leader_candidates: 2, register: 1 };
    assert_eq!(overview(&three_nodes()).health().tolerates, all);
    assert_eq!(judged(|nodes| cut(nodes, 1)), (Verdict::Degraded, 0, vec!["node_down"]));
    let one_leader =
        judged(|nodes| nodes[1..].iter_mut().for_each(|n| n["recovery"] = Value::Null));
    assert_eq!(one_leader, (Verdict::Healthy, 0, vec!["single_candidate"]));
    for cut_off in 1..=3 {
        let found = judged(|nodes| {
            nodes[..cut_off].iter_mut().for_each(|n| n["register"]["state"] = json!("unreachable"));
        });
        assert_eq!(found, (Verdict::Degraded, 0, vec!["register_unreachable"]));
    }
}

#[test]
fn another_policy_or_none_is_a_problem_and_a_release_that_does_not_say_is_not() {
    for (other, differs) in
        [(json!({"policy": "a"}), false), (json!({"policy": "b"}), true), (Value::Null, true)]
    {
        let (_, _, codes) = judged(|nodes| {
            nodes[1]["permissions"] = json!({"policy": "a"});
            nodes[2]["permissions"] = other;
        });
        assert_eq!(codes, Vec::from_iter(differs.then_some("policy_differs")));
    }
}

#[test]
fn no_failure_is_tolerated_with_an_old_register_a_broken_link_or_a_restarted_log_server() {
    let behind = judged(|nodes| nodes[0]["recovery"]["register_behind"] = json!(true));
    assert_eq!(behind, (Verdict::Degraded, 0, vec!["register_behind"]));
    let broken = judged(|nodes| nodes[1]["connectivity"] = json!({"broken_links": [["n1", "n3"]]}));
    assert_eq!(broken, (Verdict::Degraded, 0, vec!["link_broken"]));
    assert_eq!(judged(|nodes| nodes[2]["roles"] = json!([])).1, 0);
}

#[test]
fn a_lost_register_is_not_reported_as_a_lack_of_replicas() {
    for (generations, code) in [(0, "register_behind"), (1, "not_enough_replicas")] {
        let (_, _, codes) = judged(|nodes| {
            nodes[1]["plan"] = Value::Null;
            nodes[1]["replica_shortage"] = json!("min_replicas is 2");
            nodes[1]["identity"] = json!({"cluster_id": "7"});
            nodes[1]["recovery"]["generations"] = json!(generations);
        });
        assert!(codes.contains(&code), "{codes:?}");
    }
}

#[test]
fn settings_and_clocks_must_agree() {
    let (_, _, codes) = judged(|nodes| {
        nodes[0]["settings"] = json!({"audit": "1", "client_ca": "a"});
        nodes[1]["settings"] = json!({"audit": "1", "client_ca": "b"});
        nodes[1]["cluster"]["nodes"][0]["clock_offset_ms"] = json!(-7_200_000);
        nodes[1]["cluster"]["nodes"][1]["clock_offset_ms"] = json!(500);
    });
    assert_eq!(codes, ["settings_differ", "clock_differs"]);
}

#[test]
fn an_outage_names_its_cause_first() {
    let (verdict, left, codes) = judged(|nodes| {
        (0..2).for_each(|link| cut(nodes, link));
        nodes[1]["serving"] = json!(false);
    });
    assert_eq!((verdict, left), (Verdict::Unavailable, 0));
    assert_eq!(codes, ["log_servers_missing", "not_serving", "node_down", "node_down"]);
}

#[test]
fn the_problems_of_other_nodes_count() {
    let full = judged(|nodes| nodes[2]["log"] = json!({"state": "full"}));
    assert_eq!(full, (Verdict::ReadOnly, 1, vec!["disk_full"]));
    let (verdict, _, codes) = judged(|nodes| {
        nodes[0]["recovery"]["warnings"] = json!(["replication 3 is not in force"]);
        nodes[2]["log"] = json!({"damage": {"damaged": 1}});
        nodes[2]["certificates"] = json!([
            {"name": "ca", "expires_in_seconds": 99_999_999}, {"name": "node", "expires_in_seconds": -5},
        ]);
    });
    assert_eq!(verdict, Verdict::Degraded);
    assert_eq!(codes, ["corrupt_blocks", "certificate_expiring", "setting_not_in_force"]);
}

#[test]
fn a_removed_node_is_not_missed() {
    let found = judged(|nodes| {
        cut(nodes, 1);
        nodes[0]["recovery"]["members"] = json!({"removed": ["n3"]});
        nodes.iter_mut().for_each(|node| node["plan"]["log_servers"] = json!(["n1", "n2"]));
    });
    assert_eq!(found, (Verdict::Healthy, 1, vec![]));
}

#[test]
fn a_flapping_link_and_an_endless_recovery_log_little_and_end_on_the_true_state() {
    let (mut nodes, mut events, mut logged) = (three_nodes(), Events::default(), Vec::new());
    for second in 0..=70 {
        nodes[1]["up_ms"] = json!(second * 1000);
        nodes[1]["cluster"]["nodes"][1]["breaks"] = json!(second.min(50));
        nodes[1]["recovery"] = json!({
            "phase": "locking_logs",
            "recoveries": [{"epoch": second, "ago_ms": second * 1000, "attempts": second}],
        });
        let cluster = overview(&nodes);
        logged.extend(events.observe(&cluster, &cluster.health()));
    }
    assert_eq!(logged.iter().filter(|event| event.name == "recovery_waiting").count(), 2);
    logged.retain(|event| event.node.as_deref() == Some("n3"));
    assert_eq!(logged.len(), 11);
    assert_eq!((logged[10].name, logged[10].suppressed), ("node_back", Some(89)));
}

#[test]
fn rates_add_up_over_nodes_and_survive_a_new_epoch() {
    let (mut nodes, mut history) = (three_nodes(), History::default());
    for (up_ms, epoch, count) in [(1000, 4, 500), (3000, 4, 700), (4000, 5, 30)] {
        for node in &mut nodes[..2] {
            (node["up_ms"], node["epoch"]) = (json!(up_ms), json!(epoch));
            node["proxies"] = json!([{
                "committed": {"transactions": count}, "latency": {"total": {"buckets": [0, 0, count]}},
            }]);
        }
        history.sample(&overview(&nodes));
    }
    let samples = history.samples();
    let found: Vec<_> = samples.iter().map(|one| (one.commits_per_second, one.p50_us)).collect();
    assert_eq!(found, [(0.0, None), (200.0, Some(75.0)), (60.0, Some(75.0))]);
}

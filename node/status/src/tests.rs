//! Round trips of `GET /status` from three nodes with an archive, a policy, Kafka and an overdue cursor.
//! Each fixture has n3, and then n1 and n2 after n3 was killed.

use serde_json::json;

use super::*;

const CURRENT: &str = include_str!("../fixtures/current.jsonl");

#[test]
fn a_status_is_written_as_it_was_read() {
    for line in CURRENT.lines() {
        assert_eq!(Status::parse(line).unwrap().to_json().to_string(), line);
    }
}

#[test]
fn a_summary_has_only_the_keys_that_peers_need() {
    let summaries =
        CURRENT.lines().map(|line| format!("{}\n", Status::parse(line).unwrap().to_summary_json()));
    assert_eq!(String::from_iter(summaries), include_str!("../fixtures/summaries.jsonl"));
}

#[test]
fn a_status_of_an_earlier_release_loses_nothing() {
    for line in include_str!("../fixtures/0.3.0.jsonl").lines() {
        let status = Status::parse(line).unwrap();
        assert!(status.archive.enabled && status.archive.directory_id.is_none());
        assert_contains(&status.to_json(), &line.parse().unwrap());
    }
}

#[test]
fn a_later_release_may_add_keys_and_names() {
    let later = json!({"new": [1], "log": {"new": {}, "epoch": 7}, "health": {"verdict": "new"}});
    let status = Status::parse(&later.to_string()).unwrap();
    assert_eq!(status.log.epoch, 7);
    assert_eq!(status.health.unwrap().verdict, Verdict::Unknown);
}

#[test]
fn no_policy_differs_from_a_release_without_policies() {
    let permissions = |json| Status::parse(json).unwrap().to_json().get("permissions").cloned();
    assert_eq!(permissions(r#"{"permissions": null}"#), Some(Value::Null));
    assert_eq!(permissions("{}"), None);
}

fn assert_contains(whole: &Value, part: &Value) {
    match part {
        Value::Object(fields) => {
            for (key, value) in fields {
                assert_contains(whole.get(key).expect(key), value);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                assert_contains(&whole[index], item);
            }
        }
        _ => assert_eq!(whole, part),
    }
}

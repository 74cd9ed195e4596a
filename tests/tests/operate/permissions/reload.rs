//! SIGHUP applies a new policy to open connections, and keeps the old one if the file is wrong.

use std::time::Duration;

use client::Client;
use common::record::Record;
use common::{Code, Version};
use kafka::protocol::ResponseError::TopicAuthorizationFailed;
use serde_json::Value;
use tests::run;

use super::http_cells::{authorization, get};
use super::native_cells::commit;
use super::rig::{Login, PASSWORD, Rig};
use crate::kafka::wire::batch;

const GRANTED: &str = "[principals.app]\nadmin = ['t']\nmonitor = true";
const REVOKED: &str = "[principals.app]";

#[test]
fn a_reload_reaches_open_connections_of_every_protocol() {
    let rig = Rig::start(Login::Certificate, GRANTED, &[]);
    let (mut kafka, records) = (rig.kafka("app"), batch(&[Record::append("x")], None));
    let metrics = || get(rig.tls(rig.node.http(), Some("app")), "/metrics", None).0;
    run(async {
        let (node, app) = (rig.client("node").await, rig.client("app").await);
        let stream = app.create_stream("t").await.unwrap();
        assert_eq!(kafka.produce("t", records.clone()), Ok(0));
        let mut waiting = app.pull([stream], Version::ZERO).await.unwrap();
        assert_eq!(waiting.next().await.unwrap().batches.len(), 1);
        let waiting = tokio::task::spawn_local(async move { waiting.next().await });
        // The pull reaches the node meanwhile.
        app.describe_streams([stream]).await.unwrap();

        assert_eq!(reload(&rig, &node, REVOKED).await, "[]");
        commit(&node, |new| new.append(stream, "secret")).await.unwrap();
        assert_eq!(waiting.await.unwrap().unwrap_err().code(), Code::PermissionDenied);
        let refused = commit(&app, |new| new.append(stream, "x")).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        assert_eq!(kafka.produce("t", records.clone()), Err(TopicAuthorizationFailed.code()));
        assert_eq!(metrics(), 403);

        assert_eq!(reload(&rig, &node, GRANTED).await, "[]");
        // The node's own clients keep their access through a renewal of its certificate.
        rig.files.sign(&rig.files.nodes, "node", &["127.0.0.1"]);
        let errors = reload(&rig, &node, "[principals.app]\nraed = []").await;
        assert!(errors.contains("bad_policy") && errors.contains("line 2"), "{errors}");
        commit(&app, |new| new.append(stream, "x")).await.unwrap();
        assert_eq!(kafka.produce("t", records.clone()), Ok(3));
        assert_eq!(metrics(), 200);
        app.delete_stream(stream).await.unwrap();
        let again = app.create_stream("t").await.unwrap();
        commit(&app, |new| new.append(again, "x")).await.unwrap();
    });
}

#[test]
fn a_pull_of_the_api_outlasts_a_reload_that_keeps_its_user() {
    let rig = Rig::start(Login::Password, GRANTED, &["app"]);
    let (login, socket) =
        (authorization(Some(("app", PASSWORD))), || rig.tls(rig.node.api(), None));
    let post = |route, body| tests::api::post(socket(), route, &login, body).0;
    tests::wait_until(|| post("create-stream", r#"{"name": "t"}"#) == 200);
    let (_, mut lines) =
        tests::api::open(socket(), "pull", &login, r#"{"streams": ["t"], "follow": true}"#);
    run(async { assert_eq!(reload(&rig, &rig.client("node").await, GRANTED).await, "[]") });
    assert_eq!(post("append", r#"{"appends": [{"stream": "t", "value": "later"}]}"#), 200);
    assert!(lines.any(|line| line["records"][0]["value"] == "later"));
}

/// Returns the reload's errors.
pub(super) async fn reload(rig: &Rig, node: &Client, policy: &str) -> String {
    let state = async || {
        serde_json::from_str::<Value>(&node.status().await.unwrap()).unwrap()["reload"].take()
    };
    let before = state().await;
    rig.files.write("policy.toml", policy);
    rig.node.hang_up();
    while state().await["count"] == before["count"] {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    state().await["errors"].to_string()
}

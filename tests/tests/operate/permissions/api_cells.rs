//! The calls of `--api`.

use serde_json::{Value, json};

use super::http_cells::authorization;
use super::matrix::Row;
use super::rig::{Login, PASSWORD, Rig};

pub(super) fn check(row: &mut Row<'_>, rig: &Rig) {
    let (name, own) = (row.name, format!("a.api-{}", row.name));
    let login = authorization((rig.login == Login::Password).then_some((name, PASSWORD)));
    let ask = |route, request: &Value| {
        tests::api::post(
            rig.tls(rig.node.api(), rig.certified(name)),
            route,
            &login,
            &request.to_string(),
        )
    };
    let writes = json!([{"table": "a.rows", "key": "k", "value": name}]);
    let unwritten = r#"{"reads": [{"table": "a.rows", "key": "unwritten"}]}"#;
    let first =
        tests::api::post(rig.tls(rig.node.api(), Some("node")), "read", "", unwritten).1.remove(0);
    let conditions = json!([{"table": "a.rows", "key": "k", "exists": true}]);
    for (route, request, allowed) in [
        ("append", json!({"appends": [{"stream": "a.log"}]}), "CAW"),
        ("read", json!({"reads": [{"table": "a.rows"}]}), "CAR"),
        (
            "read",
            json!({"version": first["version"], "ranges": first["results"][0]["ranges"]}),
            "CAR",
        ),
        // Each principal has its own ids.
        ("transact", json!({"request_id": "same", "writes": writes}), "CAW"),
        ("transact", json!({"conditions": conditions, "writes": writes}), "CA"),
        ("commit", json!({"writes": writes}), "CAW"),
        ("pull", json!({"streams": ["a.rows"]}), "CAR"),
        ("pull", json!({"prefix": "a.row"}), "CAR"),
        ("pull", json!({"prefix": "c"}), "C"),
        ("pull", json!({"streams": ["a.rows"], "consumer": "x"}), "CA"),
        ("pull", json!({"streams": ["a.rows"], "consumer": "a-1"}), "CAR"),
        ("advance-cursor", json!({"streams": ["a.rows"], "consumer": "x", "version": 1}), "CA"),
        ("delete-cursor", json!({"streams": ["a.rows"], "consumer": "a-1"}), "CAR"),
        ("describe-stream", json!({"name": "a.rows"}), "CMAWR"),
        ("create-stream", json!({"name": own}), "CA"),
        ("set-retention", json!({"name": "a.rows", "forever": true}), "CA"),
        ("delete-stream", json!({"name": own}), "CA"),
    ] {
        let (status, lines) = ask(route, &request);
        assert!([200, 403].contains(&status), "{name} x {route}: {lines:?}");
        row.cell(&format!("{route} {request}"), allowed, status == 200);
    }
    row.cell("list", "CMAWR", ask("list-streams", &json!({})).1[0].to_string().contains("a.log"));
}

#[test]
fn only_an_anonymous_caller_is_asked_for_a_password() {
    for anonymous in ["", "[principals.anonymous]\nread = ['*']"] {
        let policy = format!("[principals.reader]\nread = ['*']\n{anonymous}");
        let rig = Rig::start(Login::Password, &policy, &["reader", "unlisted"]);
        let create = |user| {
            let socket = rig.tls(rig.node.api(), None);
            tests::api::post(socket, "create-stream", &authorization(user), r#"{"name": "s"}"#).0
        };
        tests::wait_until(|| create(Some(("reader", PASSWORD))) == 403);
        assert_eq!(create(Some(("unlisted", PASSWORD))), 403);
        assert_eq!([create(None), create(Some(("reader", "wrong")))], [401; 2]);
    }
}

//! The API in its JSON form. The Go and Java clients test gRPC.

use std::net::TcpStream;

use serde_json::{Value, json};

use super::*;

#[test]
fn an_id_has_one_outcome_across_a_restart() {
    with_table(async |node, db, table| {
        let request = |id: &str| {
            json!({
                "request_id": id,
                "conditions": [{"table": "t", "key": "k", "exists": false}],
                "reads": [{"table": "t", "key": "k"}],
                "writes": [{"table": "t", "key": "k", "value": id}],
                "appends": [{"stream": "s", "value": {"base64": "/w=="}}],
            })
        };
        let [won, lost] = ["won", "lost"].map(|id| call(node, "transact", request(id)));
        assert_eq!((&won["committed"], &lost["failed_conditions"]), (&json!(true), &json!([0])));
        assert_eq!(
            lost["results"][0]["rows"],
            json!([{"key": "k", "value": "won", "position": won["position"]}])
        );
        db.run(async |tx| tx.delete(&table, "k")).await.unwrap();
        node.cli(&["table", "expire", "__api/outcomes", "--never"]);
        node.kill();
        node.start_again();
        for (id, mut first) in [("won", won), ("lost", lost)] {
            first["is_repeat"] = json!(true);
            assert_eq!(call(node, "transact", request(id)), first);
        }
        assert!(node.cli(&["table", "expire", "__api/outcomes"]).one_json()["age_ms"].is_null());
        let other = json!({"request_id": "won", "appends": [{"stream": "s"}]});
        assert_eq!(call(node, "append", other)["error"]["code"], "id_reused");
        assert_eq!(rows(&db, &table).await, "");
        assert_eq!(values(&pull(node, json!({"streams": ["s"]}))), [json!({"base64": "/w=="})]);
    });
}

#[test]
fn a_truncate_precedes_the_other_writes_of_its_request() {
    with_table(async |node, db, table| {
        put(&db, &table, "old", "1").await;
        let truncate = json!({"table": "t", "truncate": true});
        let writes = json!([{"table": "t", "key": "new", "value": "2"}, truncate]);
        assert_eq!(call(node, "transact", json!({"writes": writes}))["committed"], true);
        for (write, expected) in [
            (json!({"table": "t", "truncate": true, "key": "new"}), "malformed"),
            (json!({"table": "s", "truncate": true}), "wrong_kind"),
        ] {
            assert_eq!(
                call(node, "transact", json!({"writes": [write]}))["error"]["code"],
                expected
            );
        }
        assert_eq!(rows(&db, &table).await, "new=2");
    });
}

#[test]
fn a_commit_fails_only_if_its_reads_have_changed() {
    with_table(async |node, db, table| {
        put(&db, &table, "a/1", "").await;
        put(&db, &table, "a/3", "").await;
        for (key, commits) in [("a/4", true), ("a/3", false), ("a/2", false), ("b", true)] {
            let read =
                call(node, "read", json!({"reads": [{"table": "t", "prefix": "a/", "limit": 2}]}));
            put(&db, &table, key, "new").await;
            let again = json!({"version": read["version"], "reads": [{"table": "t", "key": key}]});
            assert_ne!(
                call(node, "read", again)["results"][0]["rows"].get(0).map(|row| &row["value"]),
                Some(&json!("new"))
            );
            let (version, ranges) = (&read["version"], &read["results"][0]["ranges"]);
            let late = json!({"version": version, "ranges": ranges, "reads": [{"table": "t", "key": key}]});
            let late = call(node, "read", late);
            if commits {
                assert_eq!(late["results"][0]["rows"][0]["value"], "new");
            } else {
                assert_eq!(late["error"]["code"], "too_old");
            }
            let request = json!({
                "read_version": read["version"],
                "ranges": read["results"][0]["ranges"],
                "appends": [{"stream": "s", "value": key}],
            });
            assert_eq!(call(node, "commit", request)["committed"], commits, "{key}");
        }
        assert_eq!(values(&pull(node, json!({"streams": ["s"]}))), ["a/4", "b"]);
    });
}

#[test]
fn many_gets_and_conditions_keep_their_order_and_limit_on_a_served_table() {
    with_table(async |node, db, table| {
        for key in ["large0", "large1", "large2", "large3", "large4", "large5"] {
            put(&db, &table, key, &"x".repeat(3 << 20)).await;
        }
        let keys = Vec::from_iter((0..201).rev().map(|number| format!("k{number}")));
        db.run(async |tx| keys.iter().step_by(2).try_for_each(|key| tx.put(&table, key, key)))
            .await
            .unwrap();
        let get = |key: &str| json!({"table": "t", "key": key});
        let mut reads = Vec::from_iter(keys.iter().map(|key| get(key)));
        reads[2] = json!({"table": "t", "begin": keys[2], "limit": 1});
        let conditions =
            Vec::from_iter(keys.iter().map(|key| json!({"table": "t", "key": key, "equals": key})));
        let response = call(node, "transact", json!({"reads": reads, "conditions": conditions}));
        assert_eq!(response["failed_conditions"], json!(Vec::from_iter((1..201).step_by(2))));
        for (index, key) in keys.iter().enumerate() {
            let value = &response["results"][index]["rows"][0]["value"];
            assert_eq!(value.as_str(), (index % 2 == 0).then_some(key.as_str()));
        }
        let read = |count| call(node, "read", json!({"reads": vec![get("large0"); count]}));
        assert_eq!(read(3)["results"][2]["rows"][0]["key"], "large0");
        assert_eq!(read(4)["error"]["code"], "limit_exceeded");
    });
}

#[test]
fn a_pull_resumes_from_each_token_but_not_in_another_table() {
    with_table(async |node, db, table| {
        for key in ["a", "b", "a", "c"] {
            put(&db, &table, key, key).await;
        }
        node.client().await.compact_stream(table.stream().id()).await.unwrap();
        put(&db, &table, "d", "d").await;
        let all = pull(node, json!({"prefix": "t"}));
        assert_eq!(values(&all), ["b", "a", "c", "d"]);
        assert_eq!(
            (&all[0]["partial"], &all.last().unwrap()["partial"]),
            (&json!(true), &json!(false))
        );
        let resume =
            |of: &Value| pull(node, json!({"prefix": "t", "resume_token": of["resume_token"]}));
        for (index, response) in all.iter().enumerate() {
            assert_eq!(values(&resume(response)), values(&all[index + 1..]));
        }
        let unread = || values(&pull(node, json!({"streams": ["t"], "consumer": "c"})));
        assert_eq!(unread(), values(&all));
        let partial = json!({"streams": ["t"], "consumer": "c", "version": all[2]["version"]});
        assert_eq!(call(node, "advance-cursor", partial)["error"]["code"], "malformed");
        assert_eq!(unread(), values(&all));
        call(node, "delete-cursor", json!({"streams": ["t"], "consumer": "c"}));

        call(node, "delete-stream", json!({"name": "t"}));
        db.table("t").await.unwrap();
        assert_eq!(resume(all.last().unwrap())[0]["error"]["code"], "unknown_stream");
    });
}

#[test]
fn a_token_is_refused_by_another_cluster_and_after_the_deletion_of_an_unseen_stream() {
    let resume = |node: &Node, token: &Value| {
        pull(node, json!({"prefix": "", "resume_token": token})).remove(0)
    };
    let mut token = Value::Null;
    with_table(async |node, db, _| {
        let create_and_delete = async || {
            let stream = db.stream("brief").await?;
            db.append(&stream, "x").await?;
            db.delete(&stream).await
        };
        create_and_delete().await.unwrap();
        token = resume(node, &json!(""))["resume_token"].take();
        assert_eq!(resume(node, &token)["resume_token"], token);
        create_and_delete().await.unwrap();
        assert_eq!(resume(node, &token)["error"]["code"], "unknown_stream");
    });
    with_table(async |node, _, _| assert_eq!(resume(node, &token)["error"]["code"], "malformed"));
}

#[test]
fn a_pull_from_cursors_skips_a_deleted_stream_only_on_request() {
    with_table(async |node, db, _| {
        let (kept, gone) = (db.stream("d.1").await.unwrap(), db.stream("d.2").await.unwrap());
        let read = db.append(&kept, "read").await.unwrap().version;
        pull(node, json!({"prefix": "d.", "consumer": "c", "after": read.0}));
        let lost = db.append(&gone, "lost").await.unwrap().version;
        db.append(&kept, "next").await.unwrap();
        db.delete(&gone).await.unwrap();
        let resume = |skipped: u64| {
            pull(node, json!({"prefix": "d.", "consumer": "c", "skip_deleted_through": skipped}))
        };
        assert_eq!(resume(0)[0]["error"]["code"], "unknown_stream");
        assert_eq!(values(&resume(lost.0)), ["next"]);
    });
}

#[test]
fn only_the_last_response_of_a_pull_is_done() {
    with_table(async |node, db, _| {
        let stream = db.stream("s").await.unwrap();
        let large = "x".repeat(600_000);
        for count in [0, 1, 5] {
            db.run(async |tx| (0..count).try_for_each(|_| tx.append(&stream, &large)))
                .await
                .unwrap();
            for newest in [false, true] {
                let mut responses = pull(node, json!({"streams": ["s"], "newest": newest}));
                assert_eq!(responses.pop().unwrap()["done"], true);
                assert!(responses.iter().all(|response| response["done"] == false));
            }
        }
    });
}

#[test]
fn a_replay_names_the_streams_whose_records_are_gone() {
    with_table(async |node, db, table| {
        let stream = db.stream("s").await.unwrap();
        put(&db, &table, "k", "row").await;
        let version = db.append(&stream, "lost").await.unwrap().version;
        node.client().await.compact_stream(table.stream().id()).await.unwrap();
        let trimmed = |request| call(node, "pull", request)["trimmed_streams"].take();
        assert_eq!(trimmed(json!({"prefix": ""})), json!([]));
        db.mark_applied("first", &[&stream], db.latest_version().await.unwrap()).await.unwrap();
        node.client().await.trim(stream.id(), version).await.unwrap();
        for (request, expected) in [
            (json!({"streams": ["s", "t"]}), json!(["s"])),
            (json!({"prefix": ""}), json!(["s"])),
            (json!({"streams": ["s"], "consumer": "second"}), json!(["s"])),
            // The first response may have been lost.
            (json!({"streams": ["s"], "consumer": "second"}), json!(["s"])),
            (json!({"streams": ["s"], "consumer": "first"}), json!([])),
            (json!({"streams": ["s"], "newest": true}), json!([])),
        ] {
            assert_eq!(trimmed(request.clone()), expected, "{request}");
        }
    });
}

#[test]
fn a_pull_names_the_topics_that_it_reads_in_part() {
    with_table(async |node, db, _| {
        db.stream("s/1").await.unwrap();
        db.stream("t/1").await.unwrap();
        let topics = |request| call(node, "pull", request)["incomplete_topics"].take();
        assert_eq!(topics(json!({"streams": ["s", "t"]})), json!(["s"]));
        assert_eq!(topics(json!({"streams": ["s", "s/1"]})), json!([]));
        assert_eq!(topics(json!({"streams": ["s"], "prefix": "s/"})), json!([]));
    });
}

#[test]
fn only_advancing_moves_a_cursor() {
    with_table(async |node, _, _| {
        let append =
            |value| call(node, "append", json!({"appends": [{"stream": "s", "value": value}]}));
        let [first, _] = ["a", "b"].map(append);
        let unread = || values(&pull(node, json!({"streams": ["s"], "consumer": "c"})));
        assert_eq!([unread(), unread()], [["a", "b"]; 2]);
        for version in [&first["version"], &json!(1)] {
            let request = json!({"consumer": "c", "streams": ["s"], "version": version});
            assert_eq!(call(node, "advance-cursor", request), json!({}));
            assert_eq!(unread(), ["b"]);
        }
    });
}

#[test]
fn a_write_follows_a_name_to_its_new_table() {
    with_table(async |node, db, table| {
        let write = |key| {
            call(node, "transact", json!({"writes": [{"table": "t", "key": key, "value": ""}]}))
        };
        let old = json!({"version": write("old")["version"], "reads": [{"table": "t"}]});
        db.delete(table.stream()).await.unwrap();
        let table = db.table("t").await.unwrap();
        assert_eq!(write("new")["committed"], true);
        assert_eq!(rows(&db, &table).await, "new=");
        assert_eq!(call(node, "read", old)["error"]["code"], "too_old");
    });
}

#[test]
fn bad_requests_store_nothing() {
    with_table(async |node, db, table| {
        let write = r#""writes": [{"table": "t", "key": "k", "value": "v"}]"#;
        let many = format!(r#""reads": [{}{{}}]"#, "{},".repeat(200_000));
        for (route, field, code) in [
            ("transact", "", "malformed"),
            ("transact", r#""condition": []"#, "malformed"),
            ("transact", r#""conditions": [{"table": "t", "key": "k"}]"#, "malformed"),
            (
                "transact",
                r#""conditions": [{"table": "t", "key": null, "exists": false}]"#,
                "malformed",
            ),
            (
                "transact",
                r#""conditions": [{"table": "t", "key": "k", "position": "7"}]"#,
                "malformed",
            ),
            ("transact", r#""appends": [{"stream": "none"}]"#, "unknown_stream"),
            ("transact", r#""appends": [{"stream": "t"}]"#, "wrong_kind"),
            ("transact", r#""reads": [{"table": "s"}]"#, "wrong_kind"),
            ("transact", r#""reads": [{"table": "__api/outcomes"}]"#, "system_stream"),
            ("transact", &many, "limit_exceeded"),
            ("commit", r#""read_version": 1"#, "malformed"),
            ("commit", r#""ranges": [{"table": "t", "key": "k"}]"#, "malformed"),
            ("write", "", "unsupported"),
        ] {
            let (status, lines) = post(node, route, "", &format!("{{{write}, {field}}}"));
            assert!(status >= 400 && lines[0]["error"]["code"] == code, "{field:.80}: {lines:?}");
        }
        for (header, status) in
            [("Origin: http://localhost\r\n", 403), ("Content-Type: text/plain\r\n", 400)]
        {
            assert_eq!(post(node, "transact", header, &format!("{{{write}}}")).0, status);
        }
        assert_eq!(rows(&db, &table).await, "");
    });
}

#[test]
fn an_open_address_needs_authentication() {
    let directory = tempfile::tempdir().unwrap();
    let ended =
        Node::try_start(directory.path(), &["--api", "0.0.0.0:0", "--api-tls"]).unwrap_err();
    assert!(ended.with_code(2).stderr.contains("api_insecure"));
}

/// With the table `t` and the stream `s`.
pub(super) fn with_table(test: impl AsyncFnOnce(&mut Node, Database, Table)) {
    with_node(async |node, db| {
        call(node, "create-stream", json!({"name": "s"}));
        call(node, "create-stream", json!({"name": "t", "is_table": true}));
        let table = db.existing_table("t").await.unwrap();
        test(node, db, table).await;
    });
}

pub(super) fn call(node: &Node, route: &str, request: Value) -> Value {
    post(node, route, "", &request.to_string()).1.remove(0)
}

pub(crate) fn pull(node: &Node, request: Value) -> Vec<Value> {
    post(node, "pull", "", &request.to_string()).1
}

/// Without the responses that only show that the node is alive.
pub(super) fn read_tables(node: &Node, request: Value) -> Vec<Value> {
    let responses = post(node, "read-tables", "", &request.to_string()).1;
    responses.into_iter().filter(|of| *of != json!({})).collect()
}

/// Waits while the node starts.
fn post(node: &Node, route: &str, headers: &str, body: &str) -> (u16, Vec<Value>) {
    let mut response = (0, Vec::new());
    tests::wait_until(|| {
        response = tests::api::post(TcpStream::connect(node.api()).unwrap(), route, headers, body);
        response.0 != 503
    });
    response
}

pub(super) fn values(responses: &[Value]) -> Vec<Value> {
    let records =
        responses.iter().flat_map(|of| of["records"].as_array().unwrap_or_else(|| panic!("{of}")));
    records.map(|record| record["value"].clone()).collect()
}

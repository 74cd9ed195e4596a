//! Atomic adds.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::json;

use super::api::{call, pull, values, with_table};
use super::*;

#[test]
fn concurrent_adds_share_a_put_and_fail_one_by_one() {
    with_table(async |node, db, table| {
        let amounts = (0..65).map(|index| if index == 9 { i64::MAX } else { 1 });
        let mut sums = join_all(amounts.map(|amount| db.add(&table, "k", amount))).await;
        assert_eq!(code(sums.remove(9)), Code::LimitExceeded);
        assert!(BTreeSet::from_iter(sums.into_iter().map(Result::unwrap)).into_iter().eq(1..=64));
        assert_eq!(values(&pull(node, json!({"streams": ["t"]})))[1..], ["64"]);

        put(&db, &table, "text", "1.5").await;
        assert_eq!(code(db.add(&table, "text", 1).await), Code::Malformed);
        let twice =
            db.run(async |tx| Ok([tx.add(&table, "k", -70).await?, tx.add(&table, "k", 1).await?]));
        assert_eq!(twice.await.unwrap(), [-6, -5]);
        assert_eq!(rows(&db, &table).await, "k=-5 text=1.5");
    });
}

#[test]
fn each_request_id_adds_once_and_keeps_its_sum() {
    with_table(async |node, db, table| {
        let add = json!({"table": "t", "key": "k", "add": 1});
        let address = node.api();
        let send = |id: u64| {
            let request = json!({"request_id": id.to_string(), "writes": [add]}).to_string();
            let socket = std::net::TcpStream::connect(address).unwrap();
            tests::api::post(socket, "transact", "", &request).1[0]["sums"][0]
                .as_str()
                .unwrap()
                .parse()
                .unwrap()
        };
        let mut sums: Vec<u64> = std::thread::scope(|scope| {
            let calls = Vec::from_iter((0..64).map(|index| scope.spawn(move || send(index / 2))));
            calls.into_iter().map(|call| call.join().unwrap()).collect()
        });
        sums.dedup();
        sums.sort_unstable();
        assert_eq!(sums, Vec::from_iter(1..=32));
        for route in ["transact", "commit"] {
            put(&db, &table, "k", "7").await;
            assert_eq!(call(node, route, json!({"writes": [add, add]}))["sums"], json!(["8", "9"]));
        }
        assert_eq!(node.cli(&["table", "add", "t", "k", "-10"]).one_json()["sum"], -1);
    });
}

#[test]
fn a_slow_transaction_gets_its_turn_with_retry_tokens() {
    with_table(async |node, db, table| {
        let mut token = json!("");
        let mut attempt = async |is_disturbed| {
            let read = call(node, "read", json!({"reads": [{"table": "t", "key": "k"}]}));
            tokio::time::sleep(std::time::Duration::from_millis(600)).await;
            if is_disturbed {
                put(&db, &table, "k", "0").await;
            }
            let request = json!({
                "request_id": read["version"],
                "read_version": read["version"],
                "ranges": read["results"][0]["ranges"],
                "writes": [{"table": "t", "key": "k", "value": "-1000000"}],
                "retry_token": token,
            });
            let response = call(node, "commit", request);
            token = response["retry_token"].clone();
            response["committed"].as_bool().unwrap()
        };
        assert!(!attempt(true).await);
        let slow = async {
            for _ in 0..20 {
                if attempt(false).await {
                    return;
                }
            }
            panic!("it starves");
        };
        let fast = async { while db.add(&table, "k", 1).await.unwrap() > 0 {} };
        tokio::join!(slow, fast);
    });
}

#[test]
fn an_add_that_was_given_up_leaves_its_group() {
    with_table(async |_, db, table| {
        // The first has a transaction of its own, and the others share the next.
        let mut adds = [1, 20, 300].map(|amount| Box::pin(db.add(&table, "k", amount)));
        assert!(adds.iter_mut().all(|add| add.now_or_never().is_none()));
        let [first, given_up, last] = adds;
        drop(given_up);
        first.await.unwrap();
        put(&db, &table, "k", "0").await;
        assert_eq!(last.await.unwrap(), 300);
    });
}

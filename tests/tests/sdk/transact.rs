//! `Transact` at the gateway's last commit. The gateway's clock stands still, so that commit is always
//! recent.

use std::time::Duration;

use ::api::v1::{Condition, Query, TransactRequest, Write, WriteResponse};
use ::api::{Gateway, Unrestricted};
use futures_util::future::BoxFuture;
use millrace_client::Clock;

use super::*;

#[test]
fn only_a_failed_condition_asks_for_a_read_version() {
    with_gateway(async |node, gateway, own| {
        put(&own, &own.table("t").await.unwrap(), "k", "0").await;
        let me = log_field_of(&own).await;
        let read_version_count = async || {
            // The log lags, but is in order: wait for the line of a later client.
            let later = log_field_of(&connect(node).await).await;
            tests::wait_until(|| node.stderr().contains(&later));
            let is_request =
                |line: &&str| line.contains(&me) && line.contains("ReadVersionRequest");
            node.stderr().lines().filter(is_request).count()
        };
        assert!(swap(gateway, "t", "0", "1").await.unwrap().committed);
        let before = read_version_count().await;
        for number in 1..20 {
            let [old, new] = [number, number + 1].map(|of| of.to_string());
            assert!(swap(gateway, "t", &old, &new).await.unwrap().committed);
        }
        assert_eq!(read_version_count().await, before);
        assert!(!swap(gateway, "t", "0", "1").await.unwrap().committed);
        assert!(read_version_count().await > before);
    });
}

#[test]
fn a_call_sees_what_others_have_done_since_the_last_commit() {
    with_gateway(async |node, gateway, own| {
        let other = connect(node).await;
        let (table, own_table) = (other.table("t").await.unwrap(), own.table("t").await.unwrap());
        for (expected, commits) in [("stale", false), ("current", true), ("neither", false)] {
            put(&own, &own_table, "k", "stale").await;
            put(&other, &table, "k", "current").await;
            let response = swap(gateway, "t", expected, "new").await.unwrap();
            assert_eq!(response.committed, commits, "{expected}");
            assert_eq!(response.results[0].rows[0].value, "current", "{expected}");
        }
        put(&other, &other.table("read").await.unwrap(), "k", "v").await;
        put(&other, &table, "k", "v").await;
        for name in ["read", "t"] {
            assert!(swap(gateway, name, "v", "v").await.unwrap().committed);
            // This loads the rows through that commit.
            assert!(!swap(gateway, name, "other", "v").await.unwrap().committed);
            node.cli(&["stream", "delete", name]);
            assert_eq!(code(swap(gateway, name, "v", "v").await), Code::UnknownStream, "{name}");
        }
    });
}

#[test]
fn a_failed_condition_is_stored_although_its_row_changes_meanwhile() {
    /// Writes the row between the call's reads and its commit.
    struct Interfering(std::path::PathBuf, std::sync::Once);

    impl ::api::Caller for Interfering {
        fn id_owner(&self) -> u64 {
            0
        }

        fn allows(&self, _: ::api::Permission<'_>) -> bool {
            true
        }

        fn deny(&self, _: ::api::Permission<'_>) -> common::Refusal {
            unreachable!()
        }

        fn reserve(&self, _: usize) -> Result<()> {
            let config = Config::local(&self.0);
            let write = async || {
                let db = Database::connect(config).await.unwrap();
                put(&db, &db.table("t").await.unwrap(), "k", "new").await;
            };
            self.1.call_once(|| std::thread::spawn(|| run(write())).join().unwrap());
            Ok(())
        }
    }

    with_gateway(async |node, gateway, own| {
        put(&own, &own.table("t").await.unwrap(), "k", "old").await;
        let request = serde_json::json!({
            "request_id": "1",
            "conditions": [{"table": "t", "key": "k", "exists": false}],
            "reads": [{"table": "t", "key": "k"}],
            "writes": [{"table": "t", "key": "k", "value": ""}],
        });
        let caller = Interfering(node.directory().into(), std::sync::Once::new());
        let refused =
            gateway.transact(&caller, serde_json::from_value(request).unwrap()).await.unwrap();
        assert_eq!(refused.results[0].rows[0].value, "old");
        let position =
            swap(gateway, "t", "", "").await.unwrap().results[0].rows[0].position.clone();
        assert!(refused.version < u64::from_str_radix(&position[..16], 16).unwrap());
    });
}

/// Sets `k` in the table `t`, if it has the value `old` in the table `read`.
async fn swap(gateway: &Gateway, read: &str, old: &str, new: &str) -> Result<WriteResponse> {
    let bytes = |text: &str| Some(Bytes::from(text.to_owned()));
    let request = TransactRequest {
        conditions: vec![Condition {
            table: read.into(),
            key: bytes("k"),
            equals: bytes(old),
            ..<_>::default()
        }],
        reads: vec![Query { table: read.into(), key: bytes("k"), ..<_>::default() }],
        writes: vec![Write {
            table: "t".into(),
            key: bytes("k"),
            value: bytes(new),
            ..<_>::default()
        }],
        ..<_>::default()
    };
    gateway.transact(&Unrestricted, request).await
}

/// Names the client in the node's log.
async fn log_field_of(db: &Database) -> String {
    let id = db.session().with(|session, _| session.me_at(<_>::default()).node).await.unwrap();
    format!("from={id}")
}

/// The database is the gateway's own.
fn with_gateway(test: impl AsyncFnOnce(&Node, &Gateway, Database)) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path(), &["--log", "millrace_host::host::peers=trace"]);
    run(async {
        let (client, limits) = (node.client().await, Gateway::limits(&<_>::default()));
        let db = Database::on_session(client.handle().clone(), StoppedClock, limits).await.unwrap();
        test(&node, &Gateway::new(db.clone()), db).await;
    });
}

struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

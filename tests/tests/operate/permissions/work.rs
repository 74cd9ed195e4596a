//! Applications work with only the grants that the manual names, and a refusal is final.

use client::Transaction;
use common::catalog::{StreamDefinition, snapshot_name};
use common::internal::ReservationId;
use common::message::{CommitKind, CommitOutcome, CommitRequest};
use common::table::conflict_key;
use common::transport::Lane;
use common::{Code, KeyRange, Message, Ranges, RequestId, Role, StreamId, wire};
use millrace_client::{Database, Limits, Start, SubscribeOptions};
use tests::{Node, Peer, SMALL_FILES, run, wait_until};

use super::native_cells::{commit, pull};
use super::rig::{Files, Login, Rig};

const POLICY: &str = r#"
[principals.owner]
admin = ["shop.*"]

[principals.app]
read = ["shop.*"]
write = ["shop.*"]
cursors = ["billing"]

[principals.narrow]
read = ["shop.0"]
cursors = ["narrow"]

[principals.importer]
write = ["shop.history"]
keys = ["k*"]

[principals.ingester]
admin = ["ingest/pg", "ingest/pg/*", "pg.*"]
"#;

#[test]
fn reservations_and_snapshots_need_only_the_grants_of_their_table() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let open = async |name| {
            let db = Database::on_client(rig.client(name).await, Limits::default()).await.unwrap();
            (db.table("shop.stock").await.unwrap(), db)
        };
        let ((owned, owner), (stock, app), (same, rival)) =
            (open("owner").await, open("app").await, open("app").await);
        let fast = async {
            loop {
                rival
                    .run(async |tx| tx.get(&same, "k").await.and(tx.put(&same, "k", "fast")))
                    .await
                    .unwrap();
            }
        };
        let slow = app.run(async |tx| {
            tx.get(&stock, "k").await?;
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            tx.put(&stock, "k", "slow")
        });
        tokio::select! { () = fast => {}, committed = slow => committed.unwrap() }
        let other =
            Database::on_client(rig.client("importer").await, Limits::default()).await.unwrap();
        let ranges =
            Ranges::from_ranges([KeyRange::point(&conflict_key(stock.stream().id(), b"k"))]);
        let reserved = other.session().reserve(ReservationId(1), &ranges, 1000).await;
        assert_eq!(reserved.unwrap_err().code(), Code::PermissionDenied);

        let _done = rig.cli("owner", &["stream", "compact", "shop.stock"], "").with_code(0);
        let mut billing = app.subscribe("billing", &[stock.stream()], Start::Oldest).await.unwrap();
        assert!(billing.next_batch().await.unwrap().may_be_partial);
        owner.delete(owned.stream()).await.unwrap();
    });
}

#[test]
fn a_subscription_by_prefix_needs_only_to_read_its_streams() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let open = async |name| {
            let client = rig.client(name).await;
            Database::on_client(client, Limits::default()).await.unwrap()
        };
        let (owner, app, narrow) = (open("owner").await, open("app").await, open("narrow").await);
        let names = Vec::from_iter((0..300).map(|number| format!("shop.{number}")));
        let streams =
            futures_util::future::try_join_all(names.iter().map(|name| owner.stream(name))).await;
        let version = owner.append(&streams.unwrap()[0], "paid").await.unwrap().version;
        for (db, consumer, prefix) in [(&app, "billing", "shop."), (&narrow, "narrow", "shop.0")] {
            let options = SubscribeOptions::new().prefix(prefix);
            let mut subscription = db.subscribe_with(consumer, &[], options).await.unwrap();
            let warning = subscription.warning().map(|text| text.contains("permission_denied"));
            assert_eq!(warning, (consumer == "narrow").then_some(true));
            assert_eq!(subscription.next_batch().await.unwrap().version, version);
            subscription.checkpoint(version).await.unwrap();
        }
        let client = rig.client("app").await;
        assert_eq!(client.find_stream("__prefix/shop.0").await.unwrap(), None);
        let main = client.find_stream("__prefix/shop.").await.unwrap().unwrap();
        let (start, expiry) = (client::CursorStart::Oldest, common::retention::Expiry::Hold);
        let cursor =
            client::NewCursor { stream: main, name: "narrow".into(), start, lease_ms: 0, expiry };
        let denied = rig.client("narrow").await.create_cursor(cursor).await;
        assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
        let changes = client::PullFrom::after(vec![StreamId::CATALOG], common::Version(1))
            .changes("s".into());
        let denied = client.handle().reader(changes).await.unwrap().next(version).await;
        assert_eq!(denied.unwrap_err().code(), Code::PermissionDenied);
    });
}

#[test]
fn tables_subscriptions_imports_and_ingestion_need_only_their_own_grants() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let open = async |name| {
            Database::on_client(rig.client(name).await, Limits::default()).await.unwrap()
        };
        let (owner, app) = (open("owner").await, open("app").await);
        owner.table("shop.stock").await.unwrap();
        owner.stream("shop.orders").await.unwrap();
        let (stock, orders) =
            (app.table("shop.stock").await.unwrap(), app.stream("shop.orders").await.unwrap());
        app.run(async |tx| tx.put(&stock, "bolts", "1")).await.unwrap();
        let _done = rig.cli("owner", &["stream", "compact", "shop.stock"], "").with_code(0);
        // A new client starts from the snapshot.
        let app = open("app").await;
        let stock = app.table("shop.stock").await.unwrap();
        let sell = app.run(async |tx| {
            let left = tx.get(&stock, "bolts").await?;
            tx.put(&stock, "bolts", "0").map(|()| left)
        });
        assert_eq!(sell.await.unwrap().unwrap(), "1");

        let orders = app.stream(orders.name()).await.unwrap();
        let mut billing = app.subscribe("billing", &[&orders], Start::Oldest).await.unwrap();
        app.append(&orders, "order").await.unwrap();
        let batch = billing.next_batch().await.unwrap();
        assert_eq!(batch.records.len(), 1);
        billing.checkpoint(batch.version).await.unwrap();
    });
    // The node's own retention client trims what the cursor has passed.
    wait_until(|| {
        rig.cli("app", &["stream", "describe", "shop.orders"], "").one_json()["first_offset"] == 1
    });

    let _done = rig.cli("owner", &["stream", "create", "shop.history"], "").with_code(0);
    let rows = rig.files.write("rows.csv", "id,name\n1,a\n2,b\n");
    for _ in 0..2 {
        let _done =
            rig.cli("importer", &["import", &rows, "--stream", "shop.history"], "").with_code(0);
    }
    assert_eq!(rig.cli("app", &["pull", "shop.history"], "").with_code(0).json().len(), 2);
    // A deletion takes the import positions with it, and the name can be used again.
    for verb in ["delete", "create", "delete"] {
        let _done = rig.cli("owner", &["stream", verb, "shop.history"], "").with_code(0);
    }

    let capture = concat!(env!("CARGO_MANIFEST_DIR"), "/data/wal2json/key-change.jsonl");
    let ingest = ["ingest", "wal2json", capture, "--source", "pg", "--prefix", "pg."];
    let _done = rig.cli("ingester", &ingest, "").with_code(0);
    assert!(!rig.node.stderr().contains("permission_denied"), "{}", rig.node.stderr());

    let _done = rig.cli("owner", &["stream", "create", "shop.history"], "").with_code(0);
    for (rows, warning_count) in [(rows, 0), (rig.files.write("more.csv", "id,name\n3,c\n"), 1)] {
        let imported = rig.cli("importer", &["import", &rows, "--stream", "shop.history"], "");
        let stderr = imported.with_code(0).stderr;
        assert_eq!(stderr.matches("not checked for duplicates").count(), warning_count);
    }

    let refused = rig.cli("app", &ingest, "").with_code(3);
    assert!(
        refused.stderr.contains(r#"principal "app" may not administer stream "ingest/pg""#),
        "{refused:?}"
    );
}

#[test]
fn a_script_is_refused_if_it_cannot_protect_a_row_that_it_reads_and_writes() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    let _done = rig.cli("owner", &["table", "create", "shop.history"], "").with_code(0);
    let _done = rig.cli("importer", &["txn"], "read k2\nput shop.history k 1").with_code(0);
    let refused = rig.cli("importer", &["txn"], "read k\nput shop.history k 2").with_code(3);
    assert!(refused.stderr.contains(r#"may not read stream "shop.history""#), "{refused:?}");
}

#[test]
fn a_refusal_ends_its_lane_and_is_logged_once() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let (node, app) = (rig.client("node").await, rig.client("app").await);
        let (own, secret) = (
            node.create_stream("shop.a").await.unwrap(),
            node.create_stream("secret").await.unwrap(),
        );
        let (mut lane, mut commits) = (app.ordered_lane().await.unwrap(), Vec::new());
        for stream in [own, own, secret, own] {
            let mut transaction = Transaction::new();
            transaction.append(stream, "x");
            commits.push(lane.submit(transaction).await);
        }
        let outcomes = futures_util::future::join_all(commits).await;
        let codes =
            Vec::from_iter(outcomes.iter().map(|of| of.as_ref().err().map(client::Error::code)));
        assert_eq!(codes, [None, None, Some(Code::PermissionDenied), Some(Code::LaneBroken)]);
        for _ in 0..50 {
            assert_eq!(
                commit(&app, |new| new.append(secret, "x")).await.unwrap_err().code(),
                Code::PermissionDenied
            );
        }
        commit(&app, |new| new.append(own, "x")).await.unwrap();
        let states =
            node.describe_at([own, secret], node.read_version().await.unwrap()).await.unwrap();
        assert_eq!([states[0].next_offset.0, states[1].next_offset.0], [3, 0]);

        // A pull cannot wait for a stream that somebody else may create.
        let next = StreamId(secret.0 + 100);
        assert_eq!(pull(&app, &[next]).await.unwrap_err().code(), Code::UnknownStream);
        let status: serde_json::Value =
            serde_json::from_str(&node.status().await.unwrap()).unwrap();
        assert!(status["permissions"]["denied"].as_u64() >= Some(51), "{status}");
    });
    let group_id = kafka::wire::string("x\nforged\u{1b}[2J");
    rig.kafka("app")
        .call(&kafka::protocol::messages::HeartbeatRequest::default().with_group_id(group_id));
    wait_until(|| rig.node.stderr().contains(r#"protocol="kafka""#));
    let log = rig.node.stderr();
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("permission_denied")));
    // One line for each window of the rate limit.
    assert!((2..10).contains(&lines.len()), "{log}");
    for part in [r#"principal="app""#, r#"operation="write""#, "secret", r#"protocol="native""#] {
        assert!(lines[0].contains(part), "{part} in {log}");
    }
    assert!(lines.last().unwrap().contains("forged") && !log.contains('\u{1b}'), "{log}");
}

/// The proxy answers a copy of a request with the outcome of the first, whatever the policy says of it.
#[test]
fn copies_of_a_commit_share_one_outcome() {
    let files = Files::new("[principals.anonymous]\nkeys = ['a']");
    let policy = files.path("policy.toml");
    let node =
        Node::start(&files.root().join("data"), &[&["--policy", &policy], SMALL_FILES].concat());
    run(async {
        let mut peer = Peer::greeted(&node, 77).await;
        let mut send = async |number, key: &[u8]| {
            let request = CommitRequest {
                answered_below: RequestId(1),
                writes: Ranges::from_ranges([KeyRange::point(key)]),
                ..CommitRequest::empty(CommitKind::User, RequestId(number))
            };
            let frame = wire::encode(&peer.envelope(Role::Proxy(0), request)).to_bytes();
            peer.write(Lane::Commit, &frame).await;
            let Message::CommitReply(reply) = peer.receive(Lane::Commit).await else { panic!() };
            reply.outcome
        };
        let committed = send(1, b"a").await;
        assert!(matches!(committed, CommitOutcome::Committed { .. }), "{committed:?}");
        assert_eq!(send(1, b"b").await, committed);
        let refused = send(2, b"b").await;
        assert!(
            matches!(&refused, CommitOutcome::Refused(why) if why.code() == Code::PermissionDenied)
        );
        assert_eq!(send(2, b"a").await, refused);
    });
}

/// Finding out takes a fence and a lookup of the id, on a node that has yet to learn the stream's name.
#[test]
fn a_writer_learns_the_outcomes_that_a_kill_has_hidden() {
    let mut rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let stream = rig.client("owner").await.create_stream("shop.history").await.unwrap();
        let (writer, mut commits) = (rig.client("importer").await, Vec::new());
        for _ in 0..200 {
            let mut transaction = Transaction::new();
            transaction.append(stream, "x");
            commits.push(writer.submit(transaction).await);
        }
        commits.remove(0).await.unwrap();
        rig.node.kill();
        rig.node.start_again();
        for commit in commits {
            commit.await.unwrap();
        }
        let states = writer.describe_at([stream], writer.read_version().await.unwrap()).await;
        assert_eq!(states.unwrap()[0].next_offset.0, 200);
    });
    assert!(!rig.node.stderr().contains("permission_denied"), "{}", rig.node.stderr());
}

/// Catalog records that no client of ours would write.
#[test]
fn a_creation_cannot_claim_another_streams_id_or_name() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    run(async {
        let (node, owner) = (rig.client("node").await, rig.client("owner").await);
        let secret = node.create_stream("secret").await.unwrap();
        let creation =
            |name: &str, stream| StreamDefinition { name: name.to_owned(), stream }.to_record();
        let mut aliased = creation("unused", secret.plus(1));
        aliased.headers.push(("millrace.name".into(), "shop.x".into()));
        let mut deletion = creation("shop.x", secret);
        deletion.headers.push(("millrace.deleted".into(), "".into()));
        for (record, expected) in [
            (creation("shop.x", secret), Code::StreamExists),
            (creation("shop.x", StreamId(1 << 56)), Code::UnknownStream),
            (creation(&snapshot_name(secret), secret.plus(1)), Code::PermissionDenied),
            (aliased, Code::PermissionDenied),
            (deletion, Code::UnknownStream),
        ] {
            let refused = commit(&owner, |new| {
                if expected == Code::StreamExists {
                    new.append(secret, "x");
                }
                new.record(StreamId::CATALOG, &record)
            });
            assert_eq!(refused.await.unwrap_err().code(), expected, "{record:?}");
        }
        assert_eq!(node.find_stream("secret").await.unwrap(), Some(secret));
        assert_eq!(node.find_stream("shop.x").await.unwrap(), None);
        assert_eq!(pull(&owner, &[secret]).await.unwrap_err().code(), Code::PermissionDenied);
    });
}

//! What names cost as the number of streams grows.

use std::collections::BTreeSet;

use client::{Client, PullFrom, Transaction};
use common::catalog::{Catalog, StreamDefinition};
use common::internal::LOOKUP_STREAMS_MAX;
use common::{StreamId, Version};
use futures_util::future::{join, join_all};
use millrace_client::Start;

use super::*;

#[test]
fn a_new_stream_can_be_compressed_and_deleted_while_others_are_created() {
    with_node(async |node, _| {
        let callers = (0..16).map(async |caller| {
            let client = node.client().await;
            for round in 0..10 {
                let stream = client.create_stream(&format!("{caller}-{round}")).await.unwrap();
                let (handle, zstd) = (client.handle(), common::packed::Compression::Zstd);
                if round % 2 == 0 {
                    handle.set_compression(stream, zstd).await.unwrap();
                    let stored = handle.catalog(move |of| of.compression(stream)).await;
                    assert_eq!(stored.unwrap(), zstd);
                } else {
                    handle.delete_internal(vec![stream]).await.unwrap();
                }
            }
        });
        join_all(callers).await;
    });
}

#[test]
fn clients_create_streams_at_once_without_conflicts() {
    with_node(async |node, _| {
        let clients = join_all((0..4).map(|_| node.client())).await;
        let create = async |names: Vec<String>| {
            let calls = names.iter().zip(clients.iter().cycle());
            join_all(calls.map(|(name, client)| client.create_stream(name))).await
        };
        for count in [40, 400] {
            let created =
                create((0..count).map(|number| format!("{count}-{number}")).collect()).await;
            assert_eq!(BTreeSet::from_iter(created.into_iter().map(|id| id.unwrap())).len(), count);
        }
        let status: serde_json::Value = clients[0].status().await.unwrap().parse().unwrap();
        assert_eq!(status["counters"]["conflicts"], 0);

        let created = create(vec!["one".to_owned(); 64]).await;
        let errors = created.into_iter().filter_map(|created| Some(created.err()?.code()));
        assert_eq!(Vec::from_iter(errors), [Code::StreamExists; 63]);
    });
}

#[test]
fn ids_commit_in_ascending_order_beside_a_client_that_chooses_them() {
    with_node(async |node, _| {
        let clients = join_all((0..5).map(|_| node.client())).await;
        let assigned = clients[1..].iter().enumerate().map(async |(index, client)| {
            let mut all = Vec::new();
            for number in 0..40 {
                let name = format!("{index}-{number}");
                all.push((client.create_stream(&name).await.unwrap(), name));
            }
            all
        });
        // As earlier releases do.
        let chosen = async {
            for number in 0..100 {
                let mut transaction = Transaction::new();
                transaction.read_version(clients[0].read_version().await.unwrap());
                let stream = clients[0].handle().catalog(Catalog::next_id).await.unwrap();
                let definition = StreamDefinition { name: format!("old-{number}"), stream };
                transaction.record(StreamId::CATALOG, &definition.to_record());
                if let Err(error) = clients[0].commit(transaction).await {
                    assert!(matches!(error.code(), Code::Conflict | Code::StreamExists), "{error}");
                }
            }
        };
        let (assigned, ()) = join(join_all(assigned), chosen).await;
        let catalog = clients[0].handle().catalog(Catalog::clone).await.unwrap();
        assert!(assigned.iter().flatten().all(|(id, name)| catalog.find(name) == Some(*id)));
        let ids = created_ids(&clients[0]).await;
        assert!(ids.is_sorted(), "{ids:?}");
    });
}

#[test]
fn a_client_pulls_the_catalog_only_for_a_listing_that_exceeds_a_lookup() {
    with_node(async |node, db| {
        create_many(&node.client().await, LOOKUP_STREAMS_MAX as u64 + 1).await;
        let replicated = async || {
            db.session().with(|session, _| session.known_catalog().iter().count()).await.unwrap()
        };
        let (stream, table) = (db.stream("order-7").await.unwrap(), db.table("t").await.unwrap());
        assert_eq!(stream.id(), StreamId(1007));
        put(&db, &table, "k", "v").await;
        assert_eq!(rows(&db, &table).await, "k=v");
        let mut subscription = db.subscribe("c", &[&stream], Start::Oldest).await.unwrap();
        db.append(&stream, "paid").await.unwrap();
        let version = subscription.next_batch().await.unwrap().version;
        subscription.checkpoint(version).await.unwrap();
        assert_eq!(db.streams_with_prefix("order-777").await.unwrap().len(), 11);
        node.client().await.delete_stream(stream.id()).await.unwrap();
        assert_eq!(code(subscription.next_batch().await), Code::UnknownStream);
        assert_ne!(db.stream("order-7").await.unwrap().id(), stream.id());
        assert_eq!(replicated().await, 0);

        assert_eq!(db.streams().await.unwrap().len(), LOOKUP_STREAMS_MAX + 1);
        assert!(replicated().await > LOOKUP_STREAMS_MAX);
    });
}

#[test]
fn passes_in_which_no_record_expires_commit_nothing() {
    with_node(async |node, db| {
        let (client, stream) = (node.client().await, db.stream("quiet").await.unwrap());
        let policy = common::retention::Policy { age_ms: 9000, bytes: 0 };
        client.set_policy(stream.id(), policy).await.unwrap();
        db.append(&stream, "first").await.unwrap();
        // The floor could rise in each of the eight passes between the two expiries.
        tokio::time::sleep(std::time::Duration::from_secs(8)).await;
        db.append(&stream, "second").await.unwrap();
        let state = async |id| client.describe_streams([id]).await.unwrap()[0];
        tests::eventually("both expire", async || state(stream.id()).await.first_offset.0 == 2)
            .await;
        let floor_count = state(StreamId::RETENTION).await.next_offset.0 - 1;
        assert!(floor_count <= 4, "{floor_count} floors");
    });
}

#[test]
fn opening_a_stream_succeeds_while_others_delete_it() {
    with_node(async |node, _| {
        let churn = async |_| {
            let (db, client) = (connect(node).await, node.client().await);
            for _ in 0..50 {
                let deleted = client.delete_stream(db.stream("x").await.unwrap().id()).await;
                assert!(deleted.err().is_none_or(|error| error.code() == Code::UnknownStream));
            }
        };
        join_all((0..4).map(churn)).await;
    });
}

#[test]
fn forgotten_streams_stay_deleted_over_restarts_and_their_names_stay_usable() {
    let directory = tempfile::tempdir().unwrap();
    let options = ["--retention-seconds", "0", "--knob", "deleted_streams_max=10"];
    let (mut node, file) =
        (Node::start(directory.path(), &options), directory.path().join("catalog"));
    let mut deleted = run(async {
        let client = node.client().await;
        create_many(&client, 8192).await;
        let ids = Vec::from_iter((1000..9191).map(StreamId));
        for some in ids.chunks(4096) {
            client.delete_streams(some.to_vec()).await.unwrap();
        }
        ids
    });
    tests::wait_until(|| file.metadata().is_ok_and(|of| of.len() < 400_000));
    for is_damaged in [false, true] {
        node.kill();
        if is_damaged {
            std::fs::write(&file, "MRCT").unwrap();
        }
        node.start_again();
        run(async {
            let (client, db) = (node.client().await, connect(&node).await);
            let again = db.stream("order-7").await.unwrap();
            assert!(again.id() > StreamId(9191) && db.find("order-8191").await.is_ok());
            assert_eq!(code(db.find("order-8").await), Code::UnknownStream);
            let mut pull = client
                .handle()
                .reader(PullFrom::after(vec![deleted[0]], Version::ZERO).until_deleted())
                .await
                .unwrap();
            assert_eq!(pull.next(Version::ZERO).await.unwrap_err().code(), Code::UnknownStream);
            client.delete_stream(again.id()).await.unwrap();
            deleted.push(again.id());
            let listed = client.list_deleted_streams().await.unwrap();
            assert!(listed.iter().map(|(_, id)| id).eq(&deleted));
        });
        assert_eq!(node.stderr().contains("catalog_cache"), is_damaged);
    }
}

/// In the order of their commits.
pub(crate) async fn created_ids(client: &Client) -> Vec<StreamId> {
    let count = client.list_streams().await.unwrap().len();
    let mut pull = client.pull(vec![StreamId::CATALOG], Version::ZERO).await.unwrap();
    let mut ids = Vec::new();
    while ids.len() < count {
        for batch in pull.next().await.unwrap().batches {
            for delivered in batch.records().unwrap() {
                ids.push(StreamDefinition::from_record(&delivered.record).unwrap().stream);
            }
        }
    }
    ids
}

pub(crate) async fn create_many(client: &Client, count: u64) {
    for first in (0..count).step_by(1000) {
        let mut transaction = Transaction::new();
        transaction.read_version(client.read_version().await.unwrap());
        for number in first..count.min(first + 1000) {
            let (name, stream) = (format!("order-{number}"), StreamId(1000 + number));
            transaction.record(StreamId::CATALOG, &StreamDefinition { name, stream }.to_record());
        }
        client.commit(transaction).await.unwrap();
    }
}

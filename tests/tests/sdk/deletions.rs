//! Consumers whose streams are deleted: they continue if they miss nothing, and fail otherwise.

use std::collections::BTreeSet;

use common::internal::Selector;
use futures_util::future::{join, join_all, try_join_all};
use millrace_client::{Start, Stream, SubscribeOptions, Subscription, Version};
use serde_json::json;
use tests::eventually;

use super::api::{self, call, pull};
use super::catalog::create_many;
use super::*;

#[test]
fn a_projection_gets_every_order_through_restarts_while_finished_ones_are_deleted() {
    const WRITERS: usize = 16;
    const ORDERS: usize = 12;
    // With the idle streams, it reads in rounds.
    for idle_count in [0, 300] {
        with_node(async |node, db| {
            create_many(&node.client().await, idle_count).await;
            let reader = connect(node).await;
            let mut projection = subscribe(&reader).await.unwrap();
            let write = async |writer| {
                for order in 0..ORDERS {
                    let stream = db.stream(&format!("order-{writer}.{order}")).await?;
                    let version = db.append(&stream, stream.name()).await?.version;
                    db.wait_applied("p", &[&stream], version).await?;
                    db.delete(&stream).await?;
                }
                Result::<()>::Ok(())
            };
            let project = async {
                let (mut seen, mut batch_count) = (BTreeSet::new(), 0);
                while seen.len() < WRITERS * ORDERS {
                    let batch = projection.next_batch().await.unwrap();
                    assert!(batch.records.into_iter().all(|of| seen.insert(of.record.value)));
                    projection.checkpoint(batch.version).await.unwrap();
                    batch_count += 1;
                    if batch_count % 7 == 0 {
                        drop(projection);
                        projection = subscribe(&reader).await.unwrap();
                    }
                }
            };
            join(try_join_all((0..WRITERS).map(write)), project).await.0.unwrap();
        });
    }
}

#[test]
fn a_deleted_stream_is_read_to_its_end_or_its_loss_is_an_error() {
    with_node(async |node, db| {
        let [read, unread] =
            [db.stream("order-1").await, db.stream("order-2").await].map(Result::unwrap);
        let mut projection = subscribe(&db).await.unwrap();
        db.append(&read, "closed").await.unwrap();
        let closed = projection.next_batch().await.unwrap().version;
        db.delete(&read).await.unwrap();
        until_purged(node, &read).await;
        projection.checkpoint(closed).await.unwrap();
        assert_eq!(projection.next_batch().await.unwrap().deleted, [read.id()]);
        drop(projection);

        let mut projection = subscribe(&db).await.unwrap();
        db.append(&unread, "closed").await.unwrap();
        db.delete(&unread).await.unwrap();
        until_purged(node, &unread).await;
        assert_eq!(code(projection.next_batch().await), Code::Trimmed);
        assert_eq!(code(subscribe(&db).await), Code::UnknownStream);

        let other = db.stream("other").await.unwrap();
        let options = SubscribeOptions::new().continue_after_deletions();
        assert_eq!(code(db.subscribe_with("c", &[&other], options).await), Code::Malformed);
    });
}

#[test]
fn a_stream_that_is_deleted_between_its_delivery_and_its_checkpoint_counts_as_read() {
    with_node(async |node, db| {
        let mut projection = subscribe(&db).await.unwrap();
        db.append(&db.stream("order-1").await.unwrap(), "paid").await.unwrap();
        until_records(&mut projection).await;
        projection.checkpoint(projection.position()).await.unwrap();
        drop(projection);
        // Its cursor begins before the checkpoint, and so does not inherit that.
        let new = db.stream("order-2").await.unwrap();
        db.append(&new, "closed").await.unwrap();
        let mut projection = subscribe(&db).await.unwrap();
        until_records(&mut projection).await;
        db.delete(&new).await.unwrap();
        projection.checkpoint(projection.position()).await.unwrap();
        drop(projection);
        drop(subscribe(&db).await.unwrap());
        until_purged(node, &new).await;
        drop(subscribe(&db).await.unwrap());
    });
}

#[test]
fn a_consumer_of_a_recreated_stream_learns_of_the_records_that_it_missed() {
    with_node(async |node, db| {
        let old = db.stream("s").await.unwrap();
        let read = db.append(&old, "read").await.unwrap().version;
        let unread = db.append(&old, "unread").await.unwrap().version;
        db.mark_applied("behind", &[&old], read).await.unwrap();
        db.mark_applied("current", &[&old], unread).await.unwrap();
        db.delete(&old).await.unwrap();
        let new = db.stream("s").await.unwrap();
        assert_eq!(code(db.subscribe("behind", &[&new], Start::Oldest).await), Code::UnknownStream);
        until_purged(node, &old).await;
        let error = db.subscribe("behind", &[&new], Start::Oldest).await.unwrap_err();
        assert!(
            error.detail().ends_with(&format!("skip_deleted_through to {}", unread.0)),
            "{error}"
        );
        let skip = SubscribeOptions::new().skip_deleted_through(unread);
        db.subscribe_with("behind", &[&new], skip).await.unwrap();
        for consumer in ["behind", "current", "new"] {
            db.subscribe(consumer, &[&new], Start::Oldest).await.unwrap();
        }
        let skip = SubscribeOptions::new().start(Start::After(read)).skip_deleted_through(unread);
        db.subscribe_with("stored", &[&new], skip).await.unwrap();

        db.delete(&new).await.unwrap();
        until_purged(node, &new).await;
        db.subscribe("behind", &[&db.stream("s").await.unwrap()], Start::Oldest).await.unwrap();
    });
}

#[test]
fn a_loss_is_reported_after_the_record_of_its_cursor_has_expired() {
    with_node(async |node, db| {
        let old = db.stream("s").await.unwrap();
        let read = db.append(&old, "read").await.unwrap().version;
        db.append(&old, "unread").await.unwrap();
        db.mark_applied("c", &[&old], read).await.unwrap();
        db.delete(&old).await.unwrap();
        until_purged(node, &old).await;
        let client = node.client().await;
        for ids in Vec::from_iter(100_000..108_192).chunks(512) {
            let name = |id| format!("__last_cursor/{id}.{0}.{0}/c", read.0 + 1);
            let create = ids.iter().map(|id| client.handle().ensure_internal(name(id)));
            try_join_all(create).await.unwrap();
        }
        let other = db.stream("other").await.unwrap();
        db.mark_applied("d", &[&other], read).await.unwrap();
        db.delete(&other).await.unwrap();
        until_purged(node, &other).await;
        let record = format!("__last_cursor/{}.{1}.{1}/c", old.id().0, read.0);
        assert_eq!(client.find_stream(&record).await.unwrap(), None);

        let new = db.stream("s").await.unwrap();
        assert_eq!(code(db.subscribe("c", &[&new], Start::Oldest).await), Code::UnknownStream);
        db.subscribe("d", &[&new], Start::Oldest).await.unwrap();
    });
}

#[test]
fn moving_the_live_streams_of_a_prefix_does_not_hide_a_loss_in_a_deleted_one() {
    with_node(async |node, db| {
        let cases = ["api", "command", "mark", "list"].map(|way| [(way, false), (way, true)]);
        for (way, is_purged) in cases.into_iter().flatten() {
            let name = format!("{way}-{is_purged}");
            let request = json!({"prefix": format!("{name}."), "consumer": name});
            let live = db.stream(&format!("{name}.live")).await.unwrap();
            let lost = db.stream(&format!("{name}.lost")).await.unwrap();
            let mut with_token = request.clone();
            let mut last = pull(node, request.clone()).pop().unwrap();
            with_token["resume_token"] = last["resume_token"].take();
            // A later version would let retention trim past the token.
            let pulled = Version(last["version"].as_str().unwrap().parse().unwrap());
            db.advance_cursors(&name, &[&live], pulled).await.unwrap();
            let unread = db.append(&lost, "unread").await.unwrap().version;
            let version = db.append(&live, "read").await.unwrap().version;
            db.delete(&lost).await.unwrap();
            if is_purged {
                until_purged(node, &lost).await;
            }
            assert_eq!(pull(node, with_token)[0]["error"]["code"], "unknown_stream");
            match way {
                "api" => db.advance_cursors(&name, &[&live], version).await.unwrap(),
                "command" => {
                    node.cli(&["cursor", "advance", live.name(), &name, &version.0.to_string()]);
                }
                "mark" => db.mark_applied(&name, &[&live], version).await.unwrap(),
                _ => drop(db.subscribe(&name, &[&live], Start::After(version)).await.unwrap()),
            }
            assert_eq!(pull(node, request.clone())[0]["error"]["code"], "unknown_stream", "{name}");

            let mut skipping = request.clone();
            skipping["skip_deleted_through"] = unread.0.into();
            assert_eq!(pull(node, skipping).pop().unwrap()["done"], true);
            db.advance_cursors(&name, &[&live], db.latest_version().await.unwrap()).await.unwrap();
            assert_eq!(pull(node, request).pop().unwrap()["done"], true, "{name}");
        }
    });
}

#[test]
fn a_pull_of_the_same_name_does_not_skip_a_stream_that_the_prefix_has_not_seen() {
    with_node(async |node, db| {
        let request = json!({"prefix": "d.", "consumer": "c"});
        let start = pull(node, request.clone()).pop().unwrap()["version"].take();
        call(node, "advance-cursor", json!({"consumer": "c", "prefix": "d.", "version": start}));
        let mut last = Version::ZERO;
        for name in ["d.1", "d.2", "d.3"] {
            last = db.append(&db.stream(name).await.unwrap(), name).await.unwrap().version;
        }
        pull(node, json!({"streams": ["d.1"], "consumer": "c", "newest": true}));
        pull(node, json!({"streams": ["d.2"], "consumer": "c", "after": last.0}));
        pull(node, json!({"prefix": "d.3", "consumer": "c", "after": last.0}));
        assert_eq!(api::values(&pull(node, request.clone())), ["d.1", "d.2", "d.3"]);
        node.cli(&["cursor", "advance", "__prefix/d.", "c", &last.0.to_string()]);
        assert_eq!(api::values(&pull(node, request)), [""; 0]);
    });
}

#[test]
fn a_prefix_that_checkpoints_like_flink_resumes_after_the_deletion_of_a_stream_that_it_has_read() {
    with_node(async |node, db| {
        let (client, request) = (node.client().await, json!({"prefix": "d.", "consumer": "c"}));
        let [kept, gone] = [db.stream("d.1").await, db.stream("d.2").await].map(Result::unwrap);
        db.append(&kept, "read").await.unwrap();
        db.append(&gone, "read").await.unwrap();
        let checkpoint = |streams: &[&str], version: Version| {
            let pulled =
                pull(node, json!({"streams": streams, "consumer": "c", "after": version.0}));
            assert_eq!(pulled.last().unwrap()["done"], true);
            let request = json!({"streams": streams, "consumer": "c", "version": version.0});
            assert_eq!(call(node, "advance-cursor", request), json!({}));
        };
        assert_eq!(api::values(&pull(node, request.clone())), ["read", "read"]);
        checkpoint(&["d.1", "d.2"], db.latest_version().await.unwrap());
        db.delete(&gone).await.unwrap();
        until_purged(node, &gone).await;
        assert_eq!(pull(node, request.clone()).pop().unwrap()["done"], true);

        // It creates a dropped cursor again, although the stream is trimmed beyond the prefix's position.
        let version = db.append(&kept, "read").await.unwrap().version;
        client.drop_cursor(kept.id(), "c").await.unwrap();
        client.trim(kept.id(), version).await.unwrap();
        checkpoint(&["d.1"], version);
        assert_eq!(pull(node, request).pop().unwrap()["done"], true);
    });
}

#[test]
fn a_consumer_beyond_its_share_resumes_but_gets_no_new_cursor() {
    with_node(async |_, db| {
        let stream = db.stream("s").await.unwrap();
        db.subscribe("old", &[&stream], Start::Oldest).await.unwrap();
        let refusal = common::Refusal::new(Code::LimitExceeded, "full");
        let options = SubscribeOptions::new().refuse_new_cursors(Some(refusal));
        db.subscribe_with("old", &[&stream], options.clone()).await.unwrap();
        assert_eq!(code(db.subscribe_with("new", &[&stream], options).await), Code::LimitExceeded);
    });
}

#[test]
fn no_write_follows_the_deletion_of_its_stream() {
    with_node(async |node, db| {
        let client = node.client().await;
        for round in 0..20 {
            let stream = db.stream(&format!("order-{round}")).await.unwrap();
            let write = async |_| {
                let mut last = Version::ZERO;
                loop {
                    match db.append(&stream, "x").await {
                        Ok(committed) => last = committed.version,
                        Err(error) if error.code() == Code::UnknownStream => return last,
                        Err(error) => panic!("{error}"),
                    }
                }
            };
            let delete = async {
                db.append(&stream, "x").await?;
                db.delete(&stream).await
            };
            let (lasts, deleted) = join(join_all((0..64).map(write)), delete).await;
            deleted.unwrap();
            let last = lasts.into_iter().max().unwrap();
            assert!(last > Version::ZERO);
            let selector = Selector::DeletedAfter(stream.name().into(), last.minus_saturating(1));
            let later = client.handle().look_up(vec![selector]).await.unwrap();
            assert!(later.is_deleted(stream.id()), "{} is written at {last}", stream.name());
        }
    });
}

#[test]
fn the_api_resumes_and_checkpoints_a_prefix_whose_streams_are_deleted() {
    with_node(async |node, db| {
        let request = json!({"prefix": "d.", "consumer": "c", "continue_after_deletions": true});
        let with = |key: &str, value| {
            let mut request = request.clone();
            request[key] = value;
            request
        };
        let advance = |version: &_| {
            call(
                node,
                "advance-cursor",
                json!({"consumer": "c", "prefix": "d.", "version": version}),
            )
        };
        let [first, second] = [db.stream("d.1").await, db.stream("d.2").await].map(Result::unwrap);
        db.append(&first, "read").await.unwrap();
        let end = pull(node, request.clone()).pop().unwrap();
        db.delete(&first).await.unwrap();
        assert_eq!(advance(&end["version"]), json!({}));
        db.append(&second, "next").await.unwrap();
        let resumed = pull(node, with("resume_token", end["resume_token"].clone()));
        assert_eq!(api::values(&resumed), ["next"]);

        let lost = db.append(&second, "lost").await.unwrap().version;
        db.delete(&second).await.unwrap();
        until_purged(node, &second).await;
        for request in [request.clone(), with("resume_token", end["resume_token"].clone())] {
            assert_eq!(pull(node, request)[0]["error"]["code"], "unknown_stream");
        }
        let end = pull(node, with("skip_deleted_through", lost.0.into())).pop().unwrap();
        assert_eq!(advance(&end["version"]), json!({}));
        assert_eq!(pull(node, request.clone()).pop().unwrap()["done"], true);
        assert_eq!(
            call(node, "delete-cursor", json!({"consumer": "c", "prefix": "d."})),
            json!({})
        );
        assert_eq!(advance(&end["version"])["error"]["code"], "unknown_cursor");
    });
}

#[test]
fn a_checkpoint_of_some_streams_does_not_hide_the_loss_of_a_new_one() {
    with_node(async |node, db| {
        let (known, request) =
            (db.stream("d.1").await.unwrap(), json!({"prefix": "d.", "consumer": "c"}));
        pull(node, request.clone());
        let new = db.stream("d.2").await.unwrap();
        db.append(&new, "unread").await.unwrap();
        let version = db.append(&known, "read").await.unwrap().version;
        db.advance_cursors("c", &[&known], version).await.unwrap();
        db.delete(&new).await.unwrap();
        assert_eq!(pull(node, request.clone())[0]["error"]["code"], "unknown_stream");
        until_purged(node, &new).await;
        assert_eq!(pull(node, request)[0]["error"]["code"], "unknown_stream");
    });
}

async fn subscribe(db: &Database) -> Result<Subscription> {
    let options = SubscribeOptions::new().prefix("order-").continue_after_deletions();
    db.subscribe_with("p", &[], options).await
}

async fn until_records(subscription: &mut Subscription) {
    while subscription.next_batch().await.unwrap().records.is_empty() {}
}

async fn until_purged(node: &Node, stream: &Stream) {
    let client = node.client().await;
    let is_purged = async || {
        let state = client.describe_streams([stream.id()]).await.unwrap()[0];
        let has_cursors = !client.handle().retention(stream.id()).await.unwrap().cursors.is_empty();
        state.first_offset == state.next_offset && !has_cursors
    };
    eventually("the purge", is_purged).await;
}

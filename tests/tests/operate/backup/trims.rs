//! Trims, compaction and deletion during a backup and between two.

use std::pin::pin;

use backup::{S3Options, Store};
use client::{Client, Transaction};
use common::catalog::Kind;
use common::message::Trim;
use common::retention::Policy;
use common::transport::Lane;
use common::{Code, Message, RequestId, Role, StreamId, Version, wire};
use serde_json::json;
use tests::{Cluster, HANG, Peer, Roles, Site, run};

use super::{Scratch, advance, append, assert_refused, pull, version_of};

/// A node with these options sends each version of [`fill`] in a response of its own.
pub(super) const SLOW_PULLS: &[&str] = &["--knob", "pull_bytes_max=4096"];
/// More polls than a backup needs to start, and fewer than it needs for the versions of [`fill`].
pub(super) const POLLS_TO_MIDDLE: u32 = 100;

/// Commits 200 versions, each with a row in every stream.
pub(super) async fn fill(client: &Client, streams: &[StreamId]) {
    for number in 0..200 {
        let mut transaction = Transaction::new();
        for stream in streams {
            transaction.put(*stream, format!("k{}", number % 5), format!("{number:04000}"));
        }
        client.commit(transaction).await.unwrap();
    }
}

#[test]
fn a_backup_that_trims_overtake_moves_to_a_later_version() {
    let scratch = Scratch::new();
    let node = scratch.start("old", SLOW_PULLS);
    run(async {
        let client = node.client().await;
        let table = client.handle().create_of_kind("rows".to_owned(), Kind::Table).await.unwrap();
        let mut streams = vec![table];
        for name in ["kept", "trimmed", "deleted"] {
            streams.push(client.create_stream(name).await.unwrap());
        }
        fill(&client, &streams).await;
        let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
        let reader = node.client().await;
        let mut backup = pin!(backup::back_up(&reader, &store, HANG));
        advance(backup.as_mut(), POLLS_TO_MIDDLE).await;

        node.cli(&["table", "put", "rows", "k1", "late"]);
        client.compact_stream(table).await.unwrap().unwrap();
        client.trim(streams[2], Version::MAX).await.unwrap();
        append(&client, streams[2], "after the trim").await;
        client.delete_stream(streams[3]).await.unwrap();
        client.trim(streams[3], Version::MAX).await.unwrap();
        let last = append(&client, client.create_stream("late").await.unwrap(), "new").await;

        let manifest = backup.await.unwrap();
        assert!(manifest.version >= last.0);
        let gaps = Vec::from_iter(manifest.record_gaps());
        let names = Vec::from_iter(gaps.iter().map(|gap| manifest.stream_name(gap.stream)));
        assert_eq!(names, ["rows", "trimmed", "deleted"]);
        assert!(gaps.iter().all(|gap| gap.start_offset > 0), "overtaken midway: {gaps:?}");
    });
    let restored = scratch.restore("new", None);
    for command in [
        &["pull", "kept"][..],
        &["pull", "trimmed"],
        &["pull", "late"],
        &["table", "scan", "rows"],
        &["stream", "describe", "trimmed"],
        &["stream", "list"],
    ] {
        assert_eq!(restored.cli(command).stdout, node.cli(command).stdout, "{command:?}");
    }
    assert_eq!(pull(&restored, "trimmed")[0]["offset"], 200);
}

#[test]
fn a_backup_finishes_although_each_trim_has_reached_only_one_replica() {
    let scratch = Scratch::new();
    let mut site = Site::loopback(scratch.0.path(), 3);
    site.options = ["--retention-seconds", "0"].map(str::to_owned).into();
    let roles = Roles { replication: 3, ..Roles::all(3) };
    let cluster = Cluster::at(scratch.0.path(), roles, site).started();
    run(async {
        let client = cluster.client(&[1, 2, 3]).await;
        for number in 0..9 {
            let stream = client.create_stream(&format!("t{number}")).await.unwrap();
            let through = append(&client, stream, "trimmed").await;
            append(&client, stream, "kept").await;
            let address = cluster.address(1 + number / 3);
            let mut peer =
                Peer::connect_to(&address, &scratch.path("tls/ca.pem"), 1 << 63 | number).await;
            peer.send(Lane::Control, peer.hello()).await;
            peer.receive(Lane::Control).await;
            let trim = Trim { request: RequestId(1), stream, through };
            let mut envelope = peer.envelope(Role::LogServer, trim);
            envelope.epoch = client.cluster().await.unwrap().epoch;
            peer.write(Lane::Control, &wire::encode(&envelope).to_bytes()).await;
            let response = peer.receive(Lane::Control).await;
            assert!(matches!(response, Message::Trimmed(_)), "{response:?}");
        }
        let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
        backup::back_up(&client, &store, HANG).await.unwrap();
    });
    let restored = scratch.restore("new", None);
    for number in 0..9 {
        let last = pull(&restored, &format!("t{number}")).pop().unwrap();
        assert_eq!((&last["offset"], &last["value"]), (&json!(1), &json!("kept")));
    }
}

#[test]
fn a_version_within_a_gap_is_restored_only_with_accept_loss() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &[]);
    run(async {
        let client = node.client().await;
        let kept = client.create_stream("kept").await.unwrap();
        let short = client.create_stream("short").await.unwrap();
        append(&client, short, "copied").await;
        let first = version_of(&scratch.back_up(&node));
        let missed = append(&client, short, "missed").await;
        let within = append(&client, kept, "one").await;
        append(&client, short, "last").await;
        append(&client, kept, "two").await;
        client.trim(short, missed).await.unwrap();
        let second = scratch.back_up(&node);
        let gap = json!({
            "stream": short.0, "name": "short", "after": first.0, "through": missed.0,
            "start_offset": 1, "end_offset": 2,
        });
        assert_eq!(
            (&second["gaps"], &second["complete_through"]),
            (&json!([gap]), &json!(first.0))
        );

        let to = ["--to-version", &within.0.to_string()];
        let nearest = format!("{first} or {}", version_of(&second));
        assert_refused(scratch.try_restore("cut", &to), 3, &["restore_gap", "short", &nearest]);
        let cut = scratch.try_restore("cut", &[to[0], to[1], "--accept-loss"]).with_code(0);
        assert_eq!(
            cut.one_json()["cut"][1],
            json!({"stream": short.0, "name": "short", "through": first.0})
        );
        let cut = scratch.start("cut", &[]);
        assert_eq!(pull(&cut, "kept"), pull(&node, "kept")[..1]);
        assert_eq!(Vec::from_iter(pull(&cut, "short").iter().map(|it| &it["value"])), ["copied"]);

        let end = scratch.restore("end", None);
        assert_eq!(pull(&end, "short"), pull(&node, "short"));
        let mut early = end.client().await.pull([short], first).await.unwrap();
        assert_eq!(early.next().await.unwrap_err().code(), Code::Trimmed);
    });
}

#[test]
fn streams_with_different_trims_are_copied_in_requests_of_limited_size() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &["--knob", "pull_streams_max=16"]);
    run(async {
        let client = node.client().await;
        let mut streams = Vec::new();
        for number in 0..100 {
            let stream = client.create_stream(&format!("s-{number}")).await.unwrap();
            let trimmed = append(&client, stream, "first").await;
            append(&client, stream, "second").await;
            if number < 70 {
                client.trim(stream, trimmed).await.unwrap();
            }
            streams.push(stream);
        }
        assert_eq!(scratch.back_up(&node)["records"], 130);
        let restored = scratch.restore("new", None);
        let other = restored.client().await;
        for some in streams.chunks(10).map(<[_]>::to_vec) {
            let expected = client.describe_streams(some.clone()).await.unwrap();
            assert_eq!(other.describe_streams(some).await.unwrap(), expected);
        }
    });
}

#[test]
fn backups_finish_while_retention_trims_every_second() {
    let scratch = Scratch::new();
    let node = scratch.start("old", &["--retention-seconds", "1"]);
    run(async {
        let client = node.client().await;
        let stream = client.create_stream("clicks").await.unwrap();
        client.set_policy(stream, Policy { age_ms: 0, bytes: 1 }).await.unwrap();
        let writer = client.clone();
        let load = tokio::spawn(async move {
            loop {
                append(&writer, stream, &"x".repeat(1000)).await;
            }
        });
        let store = Store::create(&scratch.target(), &S3Options::default()).unwrap();
        let mut gaps = 0;
        while gaps < 2 {
            gaps += backup::back_up(&client, &store, HANG).await.unwrap().record_gaps().count();
            tokio::time::sleep(HANG / 200).await;
        }
        load.abort();
    });
    let _ = scratch.verify().with_code(0);
    let described = scratch.restore("new", None).cli(&["stream", "describe", "clicks"]).one_json();
    assert!(described["first_offset"].as_u64().unwrap() > 0, "{described}");
}

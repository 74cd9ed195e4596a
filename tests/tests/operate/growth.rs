//! Changing log servers, replication and roles of a running cluster.

mod moves;
mod table_servers;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use client::async_client::Client;
use client::{Error, Transaction};
use common::message::Hello;
use common::transport::Lane;
use common::{StreamId, Version};
use serde_json::{Value, json};
use tests::{
    Cluster, Ended, Node, Peer, Records, Roles, SMALL_FILES, Site, frames, millrace, run,
    segment_path, setting, wait_until,
};

const STREAM_COUNT: u64 = 12;

/// Must survive kills in every phase; `MILLRACE_GROWTH_COMMITS` sets the commits between two steps.
#[test]
fn one_node_grows_to_five_and_shrinks_to_four_under_load_and_kills() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = define(directory.path(), Roles { replication: 3, ..Roles::all(3) }, &[]);
    let (streams, first) = adopt_standalone(&cluster);
    (1..=3).for_each(|id| cluster.start(id));
    let load = Load::start(&cluster, &streams, first);
    restart(&mut cluster, 2);
    load.wait_for_more();
    assert_eq!(settled(&cluster), (json!(["n1", "n2", "n3"]), json!(3)));

    for id in [4, 5] {
        cluster.start_joining(id);
        cluster.wait_until_serving(id);
    }
    let _ = configure(&cluster, "--add-log-server 4,5 --proxies 3 --resolvers 2").with_code(0);
    restart(&mut cluster, 4);
    restart(&mut cluster, 1);
    load.wait_for_more();
    assert_eq!(settled(&cluster), (json!(["n1", "n2", "n3", "n4", "n5"]), json!(3)));
    let shown = configure(&cluster, "").one_json();
    let counts = ["proxies", "resolvers"].map(|role| shown[role].as_array().unwrap().len());
    assert_eq!(counts, [3, 2], "{shown}");

    let _ = configure(&cluster, "--remove-log-server 3").with_code(0);
    for id in [1, 5, 2] {
        load.wait_for_more();
        restart(&mut cluster, id);
    }
    assert_eq!(settled(&cluster), (json!(["n1", "n2", "n4", "n5"]), json!(3)));
    let _ = cluster.cli(&["node", "remove", "3", "--wait", "60"]).with_code(0);
    cluster.kill(3);
    fs::remove_dir_all(cluster.node_directory(3)).unwrap();
    load.wait_for_more();
    let (acknowledged, followed) = load.stop();

    // Three replicas among four log servers: any two of them have everything.
    for lost in [[1, 4], [2, 5]] {
        wait_until_none_absent(&cluster);
        lost.iter().for_each(|id| cluster.kill(*id));
        let records = read_all(&cluster, &streams);
        check(&records, &streams, &acknowledged);
        assert_eq!(records, followed, "the consumer that followed all changes saw the same");
        lost.iter().for_each(|id| start(&mut cluster, *id));
    }
    let (commit_count, record_count) = (acknowledged.len(), followed.all().len());
    report(&format!("{commit_count} commits acknowledged, {record_count} records equal, 10 kills"));
}

#[test]
fn an_adopted_cluster_is_recovered_after_its_register_is_lost() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = define(directory.path(), Roles::all(3), &[]);
    let (streams, first) = adopt_standalone(&cluster);
    let alone = millrace(&["serve", "--dir", text(&cluster.node_directory(1))]).with_code(3);
    assert!(alone.stderr.contains("start it with --cluster"), "{alone:?}");
    let again = adopt(&cluster).with_code(3);
    assert!(again.stderr.contains("adopt_register"), "{again:?}");
    (1..=3).for_each(|id| cluster.start(id));
    assert_eq!(settled(&cluster), (json!(["n1", "n2", "n3"]), json!(2)));
    let load = Load::start(&cluster, &streams, first);
    load.wait_for_more();
    let (acknowledged, _) = load.stop();
    (1..=3).for_each(|id| cluster.stop(id));

    // Node 1 has released a third of the streams, which must not count as a trim.
    fs::remove_file(directory.path().join("register")).unwrap();
    let (definition, nodes) =
        (cluster.definition(), [1, 2, 3].map(|id| cluster.node_directory(id)));
    let mut recover = vec!["cluster", "recover", "--cluster", text(&definition)];
    recover.extend(nodes.iter().flat_map(|node| ["--dir", text(node)]));
    let _ = millrace(&recover).with_code(0);
    (1..=3).for_each(|id| cluster.start(id));
    check(&read_all(&cluster, &streams), &streams, &acknowledged);
    let _ = millrace(&["inspect", "verify", text(&nodes[0])]).with_code(0);
}

#[test]
fn spread_replicas_survive_the_loss_of_a_failure_domain() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = define(directory.path(), Roles::all(4), &[]);
    let racks = fs::read_to_string(cluster.definition()).unwrap();
    fs::write(cluster.definition(), racks.replace("rack 2", "rack 1").replace("rack 4", "rack 3"))
        .unwrap();
    let mut cluster = cluster.started();
    let streams = run(async { create_streams(&cluster.client(&[1]).await).await });
    let load = Load::start(&cluster, &streams, 0);
    load.wait_for_more();
    let shown = configure(&cluster, "").with_code(0);
    assert!(shown.stderr.contains("can share a failure domain"), "{shown:?}");
    let spread = configure(&cluster, "--spread true --wait 120");
    assert_eq!(spread.with_code(0).one_json()["warnings"], json!([]));

    wait_until_none_absent(&cluster);
    [1, 2].into_iter().for_each(|id| cluster.kill(id));
    load.wait_for_more();
    let (acknowledged, _) = load.stop();
    check(&read_all(&cluster, &streams), &streams, &acknowledged);

    // A client of protocol 1 would look for streams in the wrong places.
    let (_, reason) = run(async {
        let ca = directory.path().join("tls/ca.pem");
        let mut old = Peer::connect_to(&cluster.address(3), &ca, 1 << 40).await;
        old.send(Lane::Control, Hello { protocol_max: 1, ..old.hello() }).await;
        old.receive(Lane::Control).await;
        let request = common::RequestId(1);
        old.send(Lane::Control, common::message::FindCluster { request }).await;
        old.closed().await
    });
    assert!(reason.contains("needs protocol 3"), "{reason}");
}

#[test]
fn a_full_log_server_is_left_out_and_returns_when_it_has_room() {
    let directory = tempfile::tempdir().unwrap();
    let options = ["--knob", "degraded_after_ms=500"];
    let mut cluster = define(directory.path(), Roles::all(3), &options);
    let definition = cluster.definition();
    (1..=2).for_each(|id| cluster.start(id));
    cluster.start_with(3, &["--cluster", text(&definition), "--quota-bytes", "8000000"]);
    let streams = run(async { create_streams(&cluster.client(&[1]).await).await });
    // Twice what the quota allows node 3.
    let acknowledged = run(async {
        let client = cluster.client(&[1, 2]).await;
        for number in 0..250 {
            let padded = format!("{number:<8000}");
            while let Err(error) = client.commit(to_all(&streams, &padded)).await {
                assert!(error.is_retryable(), "{error}");
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        }
        (0..250).collect()
    });
    assert_eq!(describe(&cluster)["plan"]["absent"], json!(["n3"]));
    restart(&mut cluster, 3);
    wait_until_none_absent(&cluster);
    cluster.kill(1);
    check(&read_all(&cluster, &streams), &streams, &acknowledged);
}

#[test]
fn streams_move_although_one_of_their_replicas_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let knobs = ["--knob", "scrub_bytes_per_second=0", "--knob", "mend_retry_ms=20"];
    let mut cluster = define(directory.path(), Roles::all(3), &knobs).started();
    let streams = run(async {
        let client = cluster.client(&[1]).await;
        let streams = create_streams(&client).await;
        for number in 0..40 {
            client.commit(to_all(&streams, &format!("{number:<8000}"))).await.unwrap();
        }
        streams
    });
    (1..=3).for_each(|id| cluster.stop(id));
    // Every block of one version, of which some have their other replica on node 1.
    let data = cluster.node_directory(2);
    let frame = frames(&data).into_iter().find(|frame| frame.bytes > 20_000).unwrap();
    let segment = fs::File::options().write(true).open(segment_path(&data, frame.segment)).unwrap();
    let junk = vec![0x55; frame.bytes as usize - 2000];
    segment.write_all_at(&junk, frame.offset + 1000).unwrap();

    let mut cluster = cluster.started();
    wait_until_none_absent(&cluster);
    let _ = configure(&cluster, "--replication 3").with_code(0);
    assert_eq!(settled(&cluster).1, 3);
    [1, 2].into_iter().for_each(|id| cluster.kill(id));
    check(&read_all(&cluster, &streams), &streams, &(0..40).collect());
}

#[test]
fn impossible_requests_are_refused_and_settings_that_do_not_apply_are_named() {
    let directory = tempfile::tempdir().unwrap();
    let roles = Roles { leaders: vec![1, 2], ..Roles::all(3) };
    let mut cluster = define(directory.path(), roles, &[]).started();
    for (options, expected) in [
        ("--replication 4", "invalid_configuration: replication (4) must be from 1 to"),
        ("--replication 0", "invalid_configuration: replication (0)"),
        ("--remove-log-server 1,2", "invalid_configuration: replication (2)"),
        ("--add-log-server 1 --remove-log-server 1", "both added and removed"),
        ("--resolvers 65", "invalid_configuration: resolvers (65)"),
        ("--add-log-server 9", "unknown_node"),
    ] {
        let refused = configure(&cluster, options).with_code(3);
        assert!(refused.stderr.contains(expected), "{options}: {refused:?}");
    }

    (1..=3).for_each(|id| cluster.stop(id));
    let file = fs::read_to_string(cluster.definition()).unwrap();
    fs::write(cluster.definition(), file.replace("replication = 2", "replication = 3")).unwrap();
    let cluster = cluster.started();
    let remedy = "`millrace cluster configure --replication 3`";
    assert!(configure(&cluster, "").stderr.contains(remedy));
    assert!([1, 2].iter().any(|id| cluster.stderr(*id).contains(remedy)));
    let raised = configure(&cluster, "--replication 3 --allow-single-replica --wait 120");
    let raised = raised.with_code(0).one_json();
    assert_eq!((&raised["replication"], &raised["warnings"]), (&json!(3), &json!([])));

    let drained = cluster.cli(&["node", "drain", "2"]).with_code(0);
    for expected in ["no standby can take", "n1 becomes the only live leader candidate"] {
        assert!(drained.stderr.contains(expected), "{drained:?}");
    }
}

/// A writer of numbered commits to all streams, and a consumer that follows them.
struct Load {
    acknowledged_count: Arc<AtomicU64>,
    is_stopping: Arc<AtomicBool>,
    thread: JoinHandle<(BTreeSet<u64>, Records)>,
}

impl Load {
    /// Numbers below `first` are in the log already.
    fn start(cluster: &Cluster, streams: &[StreamId], first: u64) -> Self {
        let (count, is_stopping) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (counted, stops) = (Arc::clone(&count), Arc::clone(&is_stopping));
        let (addresses, options) = (cluster.addresses(), cluster.client_options());
        let streams = streams.to_vec();
        let work = async move {
            let client = Client::connect(addresses, options).await.unwrap();
            let mut pull = client.pull(streams.iter().copied(), Version::ZERO).await.unwrap();
            let (mut acknowledged, mut followed) =
                (BTreeSet::from_iter(0..first), Records::default());
            for number in (first..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                match client.commit(to_all(&streams, &number.to_string())).await {
                    Ok(committed) => {
                        acknowledged.insert(number);
                        counted.fetch_add(1, Ordering::Relaxed);
                        let version = committed.position.version;
                        while followed.take(&mut pull, version).await < version {}
                    }
                    Err(error) => {
                        assert!(
                            error.is_retryable() || matches!(error, Error::Unknown(_)),
                            "{error}"
                        )
                    }
                }
            }
            (acknowledged, followed)
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let thread = thread::spawn(move || runtime.block_on(work));
        Self { acknowledged_count: count, is_stopping, thread }
    }

    fn wait_for_more(&self) {
        let count = || self.acknowledged_count.load(Ordering::Relaxed);
        let wanted = count() + setting("MILLRACE_GROWTH_COMMITS", 40);
        wait_until(|| count() >= wanted || self.thread.is_finished());
    }

    fn stop(self) -> (BTreeSet<u64>, Records) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

fn define(directory: &Path, roles: Roles, options: &[&str]) -> Cluster {
    let mut site = Site::loopback(directory, roles.nodes);
    site.options = [SMALL_FILES, options].concat().into_iter().map(str::to_owned).collect();
    Cluster::at(directory, roles, site)
}

/// Writes to a standalone node and makes it node 1: the streams, and the number of commits.
fn adopt_standalone(cluster: &Cluster) -> (Vec<StreamId>, u64) {
    let mut node = Node::start(&cluster.node_directory(1), SMALL_FILES);
    let count = 10 * setting("MILLRACE_GROWTH_COMMITS", 40);
    let streams = run(async {
        let client = node.client().await;
        let streams = create_streams(&client).await;
        for number in 0..count {
            client.commit(to_all(&streams, &number.to_string())).await.unwrap();
        }
        streams
    });
    let running = adopt(cluster).with_code(4);
    assert!(running.stderr.contains("node_running"), "{running:?}");
    node.kill();
    let _ = adopt(cluster).with_code(0);
    (streams, count)
}

fn adopt(cluster: &Cluster) -> Ended {
    let (data, file) = (cluster.node_directory(1), cluster.definition());
    millrace(&["cluster", "adopt", "--dir", text(&data), "--cluster", text(&file), "--node", "1"])
}

async fn create_streams(client: &Client) -> Vec<StreamId> {
    let mut streams = Vec::new();
    for number in 0..STREAM_COUNT {
        streams.push(client.create_stream(&format!("s-{number}")).await.unwrap());
    }
    streams
}

fn to_all(streams: &[StreamId], value: &str) -> Transaction {
    let mut transaction = Transaction::new();
    for stream in streams {
        transaction.append(*stream, value.to_owned());
    }
    transaction
}

fn read_all(cluster: &Cluster, streams: &[StreamId]) -> Records {
    wait_until(|| describe(cluster)["phase"] == "serving");
    run(async {
        let client = Client::connect(cluster.addresses(), cluster.client_options()).await.unwrap();
        while client.read_version().await.is_err() {}
        Records::of(&client, streams).await
    })
}

/// Every stream has the same numbers, once each and in order, and among them all acknowledged ones.
fn check(records: &Records, streams: &[StreamId], acknowledged: &BTreeSet<u64>) {
    records.check_offsets();
    let values = records.values(streams[0]);
    let numbers: Vec<u64> = values.iter().map(|value| value.trim().parse().unwrap()).collect();
    assert!(numbers.is_sorted_by(|a, b| a < b));
    assert_eq!(acknowledged.difference(&BTreeSet::from_iter(numbers)).next(), None);
    streams.iter().for_each(|stream| assert_eq!(records.values(*stream), values, "{stream}"));
}

fn configure(cluster: &Cluster, options: &str) -> Ended {
    cluster
        .cli(&[&["cluster", "configure"][..], &Vec::from_iter(options.split_whitespace())].concat())
}

/// The log servers and the replication, once the change in progress is done.
fn settled(cluster: &Cluster) -> (Value, Value) {
    let mut shown = Value::Null;
    wait_until(|| {
        let ended = configure(cluster, "--wait 5");
        shown = ended.json().pop().unwrap_or_default();
        ended.code == Some(0)
    });
    shown["log_servers"].as_array_mut().unwrap().sort_by_key(Value::to_string);
    (shown["log_servers"].take(), shown["replication"].take())
}

fn describe(cluster: &Cluster) -> Value {
    cluster.cli(&["cluster", "describe"]).json().pop().unwrap_or_default()
}

pub(crate) fn wait_until_none_absent(cluster: &Cluster) {
    wait_until(|| {
        let seen = describe(cluster);
        let nodes = || seen["nodes"].as_array().into_iter().flatten();
        let is_up =
            |name: &Value| nodes().any(|of| of["node"] == *name && of["state"] == "serving");
        let present = seen["plan"]["log_servers"].as_array();
        seen["phase"] == "serving"
            && seen["plan"]["absent"] == json!([])
            && present.is_some_and(|present| present.iter().all(is_up))
    });
}

/// Nodes above 3 have joined.
fn start(cluster: &mut Cluster, id: u64) {
    if id > 3 { cluster.start_joining(id) } else { cluster.start(id) }
}

fn restart(cluster: &mut Cluster, id: u64) {
    cluster.kill(id);
    start(cluster, id);
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[expect(clippy::print_stdout, reason = "a longer run reports its size")]
fn report(line: &str) {
    println!("{line}");
}

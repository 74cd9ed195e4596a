//! A change copies only the streams that move, and a lost log server's streams move by themselves.

use common::membership::SlotId;
use common::placement::Placement;

use super::*;

const VALUE_BYTES: u64 = 16_000;
/// Commits of `VALUE_BYTES` to each stream before the first change.
const HISTORY_COMMITS: u64 = 300;
/// Slow enough that a kill interrupts the copying. Each interruption repeats up to one response from every
/// source, so responses are scaled down like the segments.
const THROTTLE: [&str; 4] =
    ["--knob", "copy_bytes_per_second=8_000_000", "--knob", "pull_bytes_max=262_144"];

#[test]
fn changes_under_load_and_kills_copy_little_more_than_must_move() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = define(directory.path(), Roles::all(3), &THROTTLE).started();
    let streams = fill(&cluster, HISTORY_COMMITS);
    let load = Load::start(&cluster, &streams, HISTORY_COMMITS);
    for id in [4, 5] {
        cluster.start_joining(id);
        cluster.wait_until_serving(id);
    }

    let mut before = placement(&[1, 2, 3], 2);
    // The first victim copies, and the second is a source.
    for (options, after, victims) in [
        ("--add-log-server 4,5", placement(&[1, 2, 3, 4, 5], 2), [4, 1]),
        ("--remove-log-server 3", placement(&[1, 2, 4, 5], 2), [5, 2]),
        ("--replication 3", placement(&[1, 2, 4, 5], 3), [4, 1]),
    ] {
        let copied_by_all = |cluster: &Cluster| (1..=5).map(|id| copied(cluster, id)).sum::<u64>();
        let (at_start, of_victim) = (copied_by_all(&cluster), copied(&cluster, victims[0]));
        let _ = configure(&cluster, options).with_code(0);
        wait_until(|| copied(&cluster, victims[0]) > of_victim + HISTORY_COMMITS * VALUE_BYTES / 2);
        let mut before_kills = 0;
        for id in victims {
            // A restart resets the counter.
            before_kills += copied(&cluster, id);
            restart(&mut cluster, id);
            cluster.wait_until_serving(id);
        }
        let names = after.slot_ids().map(|slot| format!("n{}", slot.0));
        assert_eq!(settled(&cluster), (names.collect(), json!(after.replication())));
        load.wait_for_more();

        let copied = copied_by_all(&cluster) + before_kills - at_start;
        let is_new = |slot, of: &&StreamId| after.holds(slot, **of) && !before.holds(slot, **of);
        let gained = |slot| streams.iter().filter(|of| is_new(slot, of)).count() as u64;
        let necessary = after.slot_ids().map(gained).sum::<u64>() * HISTORY_COMMITS * VALUE_BYTES;
        let ratio = copied as f64 / necessary as f64;
        report(&format!(
            "{options}: {copied} bytes copied, {necessary} necessary, ratio {ratio:.2}"
        ));
        assert!((0.9..=1.3).contains(&ratio), "{options}: {copied} bytes for {necessary}");
        before = after;
    }

    let (acknowledged, followed) = load.stop();
    assert!((1..=5).all(|id| !cluster.stderr(id).contains("log_rebuild")));
    wait_until_none_absent(&cluster);
    [1, 4].into_iter().for_each(|id| cluster.kill(id));
    let records = read_all(&cluster, &streams);
    check(&records, &streams, &acknowledged);
    assert_eq!(records, followed);
}

#[test]
fn a_change_reports_its_bytes_and_can_be_cancelled() {
    let directory = tempfile::tempdir().unwrap();
    let knobs = ["--knob", "copy_bytes_per_second=200_000"];
    let cluster = define(directory.path(), Roles::all(3), &knobs).started();
    fill(&cluster, 60);
    let _ = configure(&cluster, "--replication 3").with_code(0);
    let mut change = Value::Null;
    wait_until(|| {
        change = describe(&cluster)["change"].take();
        change["seconds_left"].is_u64()
    });
    let [left, total] = ["bytes_left", "bytes_total"].map(|key| change[key].as_u64().unwrap());
    let necessary = STREAM_COUNT * 60 * VALUE_BYTES;
    assert!(0 < left && left < total && total.abs_diff(necessary) < necessary / 10, "{change}");
    assert!(change["progress"].as_str().unwrap().contains(" MB left, about "), "{change}");

    wait_until(|| (1..=3).any(|id| history_file_count(&cluster, id) > 0));
    let _ = configure(&cluster, "--cancel").with_code(0);
    assert_eq!(settled(&cluster).1, 2);
    wait_until(|| (1..=3).all(|id| history_file_count(&cluster, id) == 0));
}

#[test]
fn a_lost_log_server_is_healed_without_a_standby_once_there_is_room() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = define(directory.path(), Roles::all(3), &["--knob", "replace_after_ms=3000"]);
    let definition = cluster.definition();
    [1, 3].into_iter().for_each(|id| cluster.start(id));
    // Room for two thirds of the streams, but not for all.
    cluster.start_with(2, &["--cluster", text(&definition), "--quota-bytes", "31000000"]);
    let streams = fill(&cluster, 150);
    wait_until_none_absent(&cluster);
    cluster.kill(3);
    fs::remove_dir_all(cluster.node_directory(3)).unwrap();
    wait_until(|| describe(&cluster)["members"]["seats_waiting"].to_string().contains("n2 needs"));
    assert_eq!(describe(&cluster)["change"], Value::Null);

    restart(&mut cluster, 2);
    wait_until_none_absent(&cluster);
    assert_eq!(settled(&cluster), (json!(["n1", "n2"]), json!(2)));
    assert!([1, 2].iter().any(|id| cluster.stderr(*id).contains("log_server_lost")));
    cluster.kill(1);
    check(&read_all(&cluster, &streams), &streams, &(0..150).collect());
}

#[test]
fn healing_yields_to_an_operator_and_to_log_servers_that_return() {
    let directory = tempfile::tempdir().unwrap();
    let knobs = ["--knob", "replace_after_ms=3000", "--knob", "copy_bytes_per_second=50_000"];
    let roles = Roles { replication: 3, leaders: vec![1], ..Roles::all(5) };
    let mut cluster = define(directory.path(), roles, &knobs).started();
    fill(&cluster, 150);
    let wait_for_target = |cluster: &Cluster, count: usize| {
        wait_until(|| {
            describe(cluster)["change"]["log_servers"].as_array().map(Vec::len) == Some(count)
        });
    };
    cluster.kill(5);
    wait_for_target(&cluster, 4);
    assert_eq!(configure(&cluster, "--cancel").with_code(0).one_json()["change"], Value::Null);
    wait_for_target(&cluster, 4);
    assert!(configure(&cluster, "").stderr.contains("--add-log-server 5`, or correct the file"));

    cluster.kill(4);
    wait_for_target(&cluster, 3);
    // Now the operator wants this removal, so only the other one is undone.
    let _ = configure(&cluster, "--remove-log-server 5").with_code(0);
    [4, 5].into_iter().for_each(|id| cluster.start(id));
    wait_until_none_absent(&cluster);
    wait_for_target(&cluster, 4);
    assert_eq!(describe(&cluster)["change"]["log_servers"], json!(["n1", "n2", "n3", "n4"]));
}

/// Creates the streams, and commits numbered values to all of them.
fn fill(cluster: &Cluster, commit_count: u64) -> Vec<StreamId> {
    wait_until_none_absent(cluster);
    run(async {
        let client = cluster.client(&[1, 2, 3]).await;
        let streams = create_streams(&client).await;
        for number in 0..commit_count {
            let padded = format!("{number:<0$}", VALUE_BYTES as usize);
            client.commit(to_all(&streams, &padded)).await.unwrap();
        }
        streams
    })
}

fn placement(nodes: &[u64], replication: u8) -> Placement {
    Placement::new(nodes.iter().map(|id| (SlotId(*id), None::<u8>)), replication)
}

fn copied(cluster: &Cluster, id: u64) -> u64 {
    let status = cluster.wait_for(id, "its status", |_| true);
    status["counters"]["copied_bytes"].as_u64().unwrap()
}

fn history_file_count(cluster: &Cluster, id: u64) -> usize {
    let names = fs::read_dir(cluster.node_directory(id).join("log")).unwrap();
    let files =
        names.filter_map(|entry| common::disk::File::parse(entry.ok()?.file_name().to_str()?));
    files.filter(common::disk::File::is_history).count()
}

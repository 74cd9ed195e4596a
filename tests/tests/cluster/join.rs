//! Nodes that no definition names: they join, inherit seats, and come back by themselves.

use std::fs;

use client::Transaction;
use client::async_client::Client;
use common::StreamId;
use tests::{Cluster, Records, Roles, run};

const STREAMS: u64 = 8;
const ROUNDS: u64 = 30;

async fn append(client: &Client, streams: &[StreamId], from: u64) {
    for number in from..from + ROUNDS {
        let mut transaction = Transaction::new();
        for stream in streams {
            transaction.append(*stream, number.to_string());
        }
        client.commit(transaction).await.unwrap();
    }
}

async fn expect(client: &Client, streams: &[StreamId], count: u64) {
    let records = Records::of(client, streams).await;
    let wanted: Vec<String> = (0..count).map(|number| number.to_string()).collect();
    for stream in streams {
        assert_eq!(records.values(*stream), wanted, "{stream}");
    }
}

/// Three log servers, two copies of each stream, and nobody to take a seat.
fn without_spare() -> Roles {
    Roles { nodes: 3, log_servers: vec![1, 2, 3], ..Roles::all(3) }
}

#[test]
fn a_node_that_joins_inherits_a_slot_and_clients_see_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::serving(directory.path(), without_spare());
    let (client, streams) = run(async {
        let client = cluster.client(&[1, 2, 3]).await;
        let mut streams = Vec::new();
        for place in 0..STREAMS {
            streams.push(client.create_stream(&format!("s-{place}")).await.unwrap());
        }
        append(&client, &streams, 0).await;
        client.close().await;
        (cluster.client_options(), streams)
    });

    cluster.start_joining(4);
    cluster.wait_until_serving(4);
    let described = cluster.cli(&["cluster", "describe"]).one_json();
    assert_eq!(described["members"]["joined"][0]["node"], "n4", "{described}");
    assert_eq!(described["members"]["joined"][0]["label"], "rack 4", "{described}");

    // A second process of the directory asks nobody in its name.
    let mut twin = cluster.join_options(4);
    twin.extend(["--advertise".to_owned(), tests::free_address()]);
    let twin = cluster.run_to_end(4, &twin.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(twin.code, Some(70), "{twin:?}");
    assert!(twin.stderr.contains("in use by another process"), "{twin:?}");

    // A seat becomes free: the newcomer is the only one who can take it.
    cluster.kill(2);
    fs::remove_dir_all(cluster.node_directory(2)).unwrap();
    let removed = cluster.cli(&["node", "remove", "2", "--wait", "60"]);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    let told = removed.one_json();
    assert_eq!(told["seat_passed_on"], true, "{told}");
    assert!(told["log_servers"].to_string().contains("n4"), "{told}");

    // A client that was told of one node of the definition finds all the others, also the new one.
    run(async {
        let client = Client::connect([cluster.address(3)], client.clone()).await.unwrap();
        append(&client, &streams, ROUNDS).await;
        expect(&client, &streams, 2 * ROUNDS).await;
        client.close().await;
    });

    // All stop. The newcomer, whose log is needed now, starts again without asking anybody.
    for id in [1, 3, 4] {
        cluster.stop(id);
    }
    cluster.start_joining(4);
    for id in [1, 3] {
        cluster.start(id);
    }
    for id in [1, 3, 4] {
        cluster.wait_until_serving(id);
    }
    run(async {
        let client = cluster.client(&[1, 3]).await;
        append(&client, &streams, 2 * ROUNDS).await;
        expect(&client, &streams, 3 * ROUNDS).await;
        client.close().await;
    });
    let lines = cluster.cli(&["node", "list"]);
    assert!(lines.stdout.contains("\"n4\""), "{lines:?}");
}

#[test]
fn two_join_and_know_each_other_and_a_moved_one_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::serving(directory.path(), without_spare());
    for id in [4, 5] {
        cluster.start_joining(id);
        cluster.wait_until_serving(id);
    }
    let is_up = |status: &serde_json::Value, to: u64| {
        let links = status["cluster"]["nodes"].as_array().unwrap();
        links.iter().any(|link| link["node"] == format!("n{to}") && link["state"] == "up")
    };
    cluster.wait_for(4, "that n5 is linked", |status| is_up(status, 5));
    // The same directory at another address: the cluster hears of it before the node starts.
    cluster.stop(5);
    let moved = tests::free_address();
    let mut options = cluster.join_options(5);
    let place = options.iter().position(|option| option == "--listen").unwrap() + 1;
    options[place].clone_from(&moved);
    cluster.start_with(5, &options.iter().map(String::as_str).collect::<Vec<_>>());
    let status = cluster.wait_for(4, "that n5 is linked where it is now", |status| {
        let links = status["cluster"]["nodes"].as_array().unwrap();
        links.iter().any(|link| {
            link["node"] == "n5" && link["state"] == "up" && link["address"] == moved.as_str()
        })
    });
    assert!(is_up(&status, 1), "{status}");
    let described = cluster.cli(&["cluster", "describe"]).one_json();
    assert_eq!(described["members"]["joined"].as_array().unwrap().len(), 2, "{described}");
}

/// The machine of a node that is lost, with its address and an empty directory.
#[test]
fn a_replacement_joins_at_the_address_of_the_node_that_it_replaces() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::serving(directory.path(), without_spare());
    cluster.kill(2);
    let lost = cluster.address(2);
    let mut options = cluster.join_options(4);
    let place = options.iter().position(|option| option == "--listen").unwrap() + 1;
    options[place].clone_from(&lost);
    cluster.start_with(4, &options.iter().map(String::as_str).collect::<Vec<_>>());
    cluster.wait_for(1, "that n4 is linked where n2 was", |status| {
        let links = status["cluster"]["nodes"].as_array().unwrap();
        links.iter().any(|link| {
            link["node"] == "n4" && link["state"] == "up" && link["address"] == lost.as_str()
        })
    });
    let removed = cluster.cli(&["node", "remove", "2", "--wait", "60"]);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    let told = removed.one_json();
    assert!(told["log_servers"].to_string().contains("n4"), "{told}");
    let status = cluster.try_status(1).unwrap();
    let links = status["cluster"]["nodes"].as_array().unwrap();
    let link = links.iter().find(|link| link["node"] == "n4").unwrap();
    assert_eq!(link["breaks"], 0, "the link stays: {link}");
}

#[test]
fn who_can_not_join_is_refused_with_a_code() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(directory.path(), without_spare());
    let options = cluster.join_options(4);
    let with = |option: &str, value: &str| {
        let mut options = options.clone();
        let place = options.iter().position(|other| other == option).unwrap() + 1;
        options[place] = value.to_owned();
        options
    };
    let run = |id: u64, options: &[String]| {
        cluster.run_to_end(id, &options.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let without = |option: &str| {
        let mut options = options.clone();
        let place = options.iter().position(|other| other == option).unwrap();
        options.drain(place..place + 2);
        options
    };
    for (options, exit, what) in [
        (with("--tls-name", "node-5"), 3, "not_vouched"),
        (with("--listen", "127.0.0.1:0"), 2, "join_card"),
        (
            [options.clone(), vec!["--register".into(), "etcd://h/p".into()]].concat(),
            2,
            "cluster_conflict",
        ),
        (without("--tls-cert"), 2, "--tls-cert"),
    ] {
        let ended = run(4, &options);
        assert_eq!(ended.code, Some(exit), "{options:?}: {ended:?}");
        assert!(ended.stderr.contains(what), "{options:?}: {ended:?}");
    }
    // The directory of a node of the definition, which is not running.
    fs::create_dir_all(cluster.node_directory(5)).unwrap();
    fs::write(cluster.node_directory(5).join("identity"), "millrace 1\n").unwrap();
    let ended = run(5, &cluster.join_options(5));
    assert_eq!(ended.code, Some(3), "{ended:?}");
    assert!(ended.stderr.contains("identity_clash"), "{ended:?}");
    let described = cluster.cli(&["cluster", "describe"]).one_json();
    assert_eq!(described["members"]["joined"].as_array().unwrap().len(), 0, "{described}");
}

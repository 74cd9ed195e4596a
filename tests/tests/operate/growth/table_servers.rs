//! Proxies and table servers on nodes without a log.

use std::time::Duration;

use client::snapshot::Snapshot;
use common::message::FindCluster;
use common::{Message, RequestId};
use millrace_client::{Config, Database, Table};

use super::*;

const TABLE_COUNT: usize = 6;

#[test]
fn standby_nodes_serve_and_compact_tables_and_the_log_servers_stand_in() {
    let directory = tempfile::tempdir().unwrap();
    let roles = Roles {
        leaders: vec![1],
        proxies: Vec::new(),
        log_servers: vec![1, 2, 3],
        replication: 3,
        ..Roles::all(5)
    };
    let mut cluster = Cluster::patient(directory.path(), roles);
    let unknown = configure(&cluster, "--table-servers 4,9");
    assert!(unknown.stderr.contains("unknown_node"), "{unknown:?}");
    let shown = configure(&cluster, "--table-servers 5,4 --proxies 3").with_code(0).one_json();
    assert_eq!(shown["table_servers"], json!(["n4", "n5"]));
    assert_eq!(shown["proxies"], json!(["n1", "n4", "n5"]));
    let has_tables = |cluster: &Cluster, id| {
        fs::read_dir(cluster.node_directory(id).join("tables")).is_ok_and(|of| of.count() > 0)
    };
    run(async {
        let mut old =
            Peer::connect_to(&cluster.address(1), &directory.path().join("tls/ca.pem"), 1 << 40)
                .await;
        old.send(Lane::Control, Hello { protocol_max: 16, ..old.hello() }).await;
        old.receive(Lane::Control).await;
        old.send(Lane::Control, FindCluster { request: RequestId(1) }).await;
        let Message::ClusterView(view) = old.receive(Lane::Control).await else {
            panic!("a client of 0.4.0 gets no view")
        };
        assert_eq!((view.log_servers.len(), view.seats.protocol()), (3, 1), "{view:?}");

        let client = cluster.client(&[1]).await;
        // It can hold no table, so a read fails unless a node serves it.
        let mut limits = Config::local(directory.path()).limits;
        limits.table_bytes_max = 10_000;
        let db = Database::on_client(client.clone(), limits).await.unwrap();
        let mut tables = Vec::new();
        for number in 0..TABLE_COUNT {
            tables.push(db.table(&format!("t{number}")).await.unwrap());
        }
        overwrite_and_await_snapshots(&client, &db, &tables, 1).await;
        assert!(has_tables(&cluster, 4) || has_tables(&cluster, 5));
        assert_eq!([1, 2, 3].map(|id| has_tables(&cluster, id)), [false; 3]);

        cluster.kill(4);
        cluster.kill(5);
        overwrite_and_await_snapshots(&client, &db, &tables, 2).await;
    });
    assert_eq!(configure(&cluster, "--table-servers").one_json()["table_servers"], json!([]));
}

async fn overwrite_and_await_snapshots(client: &Client, db: &Database, tables: &[Table], byte: u8) {
    let (began, value) = (db.latest_version().await.unwrap(), vec![byte; 20_000]);
    for table in tables {
        for _ in 0..30 {
            db.run(async |tx| tx.put(table, "k", &value)).await.unwrap();
        }
        assert_eq!(db.run(async |tx| tx.get(table, "k").await).await.unwrap().unwrap(), value);
    }
    for table in tables {
        let latest = async || Snapshot::latest(client.handle(), table.stream().id()).await.unwrap();
        while latest().await.is_none_or(|snapshot| snapshot.through < began) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

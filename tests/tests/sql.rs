//! The main path of the SQL frontend. The `sql_` checks of `scripts/interop` compare it with PostgreSQL.

use std::net::TcpStream;
use std::process::Command;

use futures_util::future::join_all;
use tests::{Node, SMALL_FILES, free_address, run, sql_binary, wait_until};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use crate::durability::deployment::Process;

const SALE: &str = "UPDATE stock SET amount = amount - 1 WHERE sku = 'tea'";

#[test]
fn concurrent_transactions_commit_once_and_outlast_a_kill() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontends = [(); 2].map(|()| Frontend::start(&node));
    run(async {
        let client = with_stock(&frontends[0]).await;
        client.batch_execute("CREATE TABLE sales (id integer PRIMARY KEY)").await.unwrap();
        let sale = |id| format!("{SALE}; INSERT INTO sales VALUES ({id})");
        let sell = async |id: usize| {
            frontends[id % 2].connect().await.batch_execute(&sale(id)).await.unwrap();
        };
        join_all((0..8).map(sell)).await;
        let repeated = client.batch_execute(&sale(3)).await.unwrap_err();
        assert_eq!(repeated.code(), Some(&SqlState::UNIQUE_VIOLATION));
    });
    node.kill();
    node.start_again();
    let frontend = Frontend::start(&node);
    assert_eq!(run(async { amount(&frontend.connect().await).await }), 92);
    assert_eq!(node.cli(&["pull", "sales"]).json().len(), 8);
}

#[test]
fn a_conflict_is_replayed_unless_the_client_has_seen_the_old_value() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontends = [(); 2].map(|()| Frontend::start(&node));
    run(async {
        let first = with_stock(&frontends[0]).await;
        let second = frontends[1].connect().await;
        let refused = Some(SqlState::T_R_SERIALIZATION_FAILURE);
        for (returning, code, left) in [("", None, 98), ("RETURNING amount", refused, 97)] {
            first.batch_execute(&format!("BEGIN; {SALE} {returning}")).await.unwrap();
            second.batch_execute(SALE).await.unwrap();
            let error = first.batch_execute("COMMIT").await.err();
            assert_eq!(error.map(|error| error.code().unwrap().clone()), code);
            assert_eq!(amount(&second).await, left);
        }
    });
}

#[test]
fn a_retry_after_40001_and_a_select_for_update_make_other_writers_wait() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontends = [(); 2].map(|()| Frontend::start(&node));
    let delayed =
        || node.cli(&["status"]).one_json()["proxies"][0]["delayed_by_reservations"].as_u64();
    run(async {
        let first = with_stock(&frontends[0]).await;
        let second = std::sync::Arc::new(frontends[1].connect().await);
        let checkout = format!("BEGIN; {SALE} RETURNING amount");
        first.batch_execute(&checkout).await.unwrap();
        second.batch_execute(SALE).await.unwrap();
        let lost = first.batch_execute("COMMIT").await.unwrap_err();
        assert_eq!(lost.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE));

        let locking =
            format!("BEGIN; SELECT amount FROM stock WHERE sku = 'tea' FOR UPDATE; {SALE}");
        for (begin, left) in [(checkout, 97), (locking, 95)] {
            first.batch_execute(&begin).await.unwrap();
            let (before, other) = (delayed(), second.clone());
            let rival = tokio::spawn(async move { other.batch_execute(SALE).await });
            while delayed() == before && !rival.is_finished() {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            first.batch_execute("COMMIT").await.unwrap();
            rival.await.unwrap().unwrap();
            assert_eq!(amount(&first).await, left);
        }
    });
}

#[test]
fn an_upsert_conflicts_only_if_it_needs_the_old_row() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontends = [(); 2].map(|()| Frontend::start(&node));
    let conflicts = || node.cli(&["status"]).one_json()["counters"]["conflicts"].as_u64().unwrap();
    run(async {
        let first = with_stock(&frontends[0]).await;
        let second = frontends[1].connect().await;
        let upsert = "BEGIN; INSERT INTO stock VALUES ('tea', 7) ON CONFLICT (sku) DO UPDATE SET";
        for (change, conflict_count, left) in [
            ("amount = excluded.amount", 0, 7),
            ("sku = excluded.sku", 1, 6),
            ("amount = excluded.amount WHERE stock.amount > 0", 2, 7),
        ] {
            first.batch_execute(&format!("{upsert} {change} RETURNING 1")).await.unwrap();
            second.batch_execute(SALE).await.unwrap();
            first.batch_execute("COMMIT").await.unwrap();
            assert_eq!((conflicts(), amount(&second).await), (conflict_count, left), "{change}");
        }
    });
}

#[test]
fn an_upsert_keeps_a_column_that_is_added_meanwhile() {
    for options in [&[][..], &["--hold-feature-level", "4"]] {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::start(&directory.path().join("node"), &[SMALL_FILES, options].concat());
        let frontends = [(); 2].map(|()| Frontend::start(&node));
        run(async {
            let first = with_stock(&frontends[0]).await;
            let second = frontends[1].connect().await;
            let upsert = "BEGIN; INSERT INTO stock VALUES ('tea', 7) \
                ON CONFLICT (sku) DO UPDATE SET amount = excluded.amount";
            first.batch_execute(upsert).await.unwrap();
            second.batch_execute("ALTER TABLE stock ADD price int").await.unwrap();
            second.batch_execute("UPDATE stock SET price = 5").await.unwrap();
            first.batch_execute("COMMIT").await.unwrap();
            let row = second.query_one("SELECT amount, price FROM stock", &[]).await.unwrap();
            assert_eq!((row.get(0), row.get(1)), (7, Some(5)), "{options:?}");
        });
    }
}

#[test]
fn an_insert_finds_its_duplicates_among_dense_and_sparse_keys() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontend = Frontend::start(&node);
    run(async {
        let client = frontend.connect().await;
        client.batch_execute("CREATE TABLE t (k int PRIMARY KEY)").await.unwrap();
        let mut stored = std::collections::BTreeSet::new();
        let dense_then_sparse = (-3000..-1500).chain((0..3000).step_by(41)).collect();
        let steps = [2, 3, 151, 1].map(|step| Vec::from_iter((-3000..3000).rev().step_by(step)));
        for keys in steps[..3].iter().chain([&dense_then_sparse, &steps[3]]) {
            let values = Vec::from_iter(keys.iter().map(|key| format!("({key})"))).join(",");
            let insert = format!("INSERT INTO t VALUES {values} ON CONFLICT DO NOTHING");
            let new_count = keys.iter().filter(|key| stored.insert(**key)).count();
            assert_eq!(client.execute(&insert, &[]).await.unwrap(), new_count as u64);
        }
    });
}

#[test]
fn sessions_share_their_commit_requests() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory.path().join("node"), SMALL_FILES);
    let frontend = Frontend::start(&node);
    run(async {
        let clients = join_all((0..64).map(|_| frontend.connect())).await;
        clients[0].batch_execute("CREATE TABLE t (k int PRIMARY KEY)").await.unwrap();
        let inserts = clients.iter().zip(0..).map(async |(client, first)| {
            for key in (first..64 * 20).step_by(64) {
                client.batch_execute(&format!("INSERT INTO t VALUES ({key})")).await.unwrap();
            }
        });
        join_all(inserts).await;
        // Each request has one idempotency id.
        let client = node.client().await;
        let version = client.read_version().await.unwrap();
        let ids = client.handle().describe_at(vec![common::StreamId::IDS], version).await.unwrap();
        assert!(ids[0].next_offset.0 < 64 * 20 / 2, "{} requests", ids[0].next_offset);
    });
}

/// A running `millrace-sql`.
pub(crate) struct Frontend {
    address: String,
    _process: Process,
}

impl Frontend {
    pub(crate) fn start(node: &Node) -> Self {
        let address = free_address();
        let mut command = Command::new(sql_binary());
        command.args(["--listen", &address, "--dir"]).arg(node.directory());
        let _process = Process(command.spawn().unwrap());
        wait_until(|| TcpStream::connect(&address).is_ok());
        Self { address, _process }
    }

    pub(crate) async fn connect(&self) -> Client {
        let url = format!("postgres://test@{}", self.address);
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }
}

async fn with_stock(frontend: &Frontend) -> Client {
    let client = frontend.connect().await;
    let create = "CREATE TABLE stock (sku text PRIMARY KEY, amount integer NOT NULL)";
    client.batch_execute(create).await.unwrap();
    client.execute("INSERT INTO stock VALUES ($1, $2)", &[&"tea", &100]).await.unwrap();
    client
}

async fn amount(client: &Client) -> i32 {
    client.query_one("SELECT amount FROM stock WHERE sku = $1", &[&"tea"]).await.unwrap().get(0)
}

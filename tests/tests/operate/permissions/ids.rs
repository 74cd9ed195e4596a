//! Idempotency ids belong to a principal, and so do the rows that a script reads.

use client::{Client, Transaction};
use common::{Code, IdempotencyId, StreamId};
use tests::{Node, Records, run};

use super::rig::{Login, Rig};

const POLICY: &str = "[principals.north]\nadmin = ['*']\n[principals.south]\nadmin = ['*']";

/// Whether it was a repeat.
async fn append(client: &Client, stream: StreamId, id: u128) -> Result<bool, Code> {
    let mut transaction = Transaction::new();
    transaction.append(stream, "x").idempotency_id(IdempotencyId(id.to_be_bytes()));
    let repeat = transaction.watch_repeat();
    client.commit(transaction).await.map(|_| repeat.happened()).map_err(|error| error.code())
}

#[test]
fn principals_neither_share_nor_evict_each_others_ids() {
    let mut rig = Rig::start(Login::Certificate, POLICY, &[]);
    rig.node.kill();
    let limits = ["--knob", "ids_max=1000", "--knob", "application_ids_max=1000"];
    let options =
        [&["--tls-client-ca", &rig.files.path("clients.pem")][..], &limits].concat().join(" ");
    rig.node = rig.files.try_start(&Vec::from_iter(options.split(' '))).unwrap();
    let stream = run(async {
        let (north, south) = (rig.client("north").await, rig.client("south").await);
        let stream = north.create_stream("shared").await.unwrap();
        for is_repeat in [false, true] {
            assert_eq!(append(&north, stream, 1).await, Ok(is_repeat));
            assert_eq!(append(&south, stream, 1).await, Ok(is_repeat));
        }
        assert_eq!(Records::of(&north, &[stream]).await.all().len(), 2);
        let other = north.create_stream("other").await.unwrap();
        assert_eq!(append(&north, other, 1).await, Err(Code::IdReused));

        let generated = (0..1100).map(|_| {
            let mut transaction = Transaction::new();
            transaction.append(other, "x");
            south.commit(transaction)
        });
        futures_util::future::try_join_all(generated).await.unwrap();
        assert_eq!(append(&south, stream, 1).await, Ok(true));
        futures_util::future::join_all((2..1100).map(|id| append(&south, other, id))).await;
        assert_eq!(append(&south, stream, 1).await, Err(Code::LimitExceeded));
        stream
    });
    rig.node.kill();
    rig.node.start_again();
    run(async {
        let north = rig.client("north").await;
        assert_eq!(
            [append(&north, stream, 1).await, append(&north, stream, 2).await],
            [Ok(true), Ok(false)]
        );
    });
}

#[test]
fn an_id_without_an_owner_holds_for_every_principal() {
    let mut rig = Rig::start(Login::Certificate, POLICY, &[]);
    rig.node.kill();
    let mut options = rig.files.serve_options();
    let policy = options.iter().position(|option| option == "--policy").unwrap();
    options.drain(policy..policy + 2);
    let options = Vec::from_iter(options.iter().map(String::as_str));
    rig.node = Node::try_start(&rig.files.root().join("data"), &options).unwrap();
    let stream = run(async {
        let client = rig.client("south").await;
        let stream = client.create_stream("s").await.unwrap();
        assert_eq!(append(&client, stream, 1).await, Ok(false));
        stream
    });
    rig.node.kill();
    rig.node = rig.files.try_start(&["--tls-client-ca", &rig.files.path("clients.pem")]).unwrap();
    run(async {
        let (node, north) = (rig.client("node").await, rig.client("north").await);
        assert_eq!(append(&north, stream, 1).await, Ok(true));
        let fresh = [append(&node, stream, 2).await, append(&north, stream, 2).await];
        assert_eq!(fresh, [Ok(false); 2], "a node's certificate has ids of its own");
    });
}

#[test]
fn a_scripts_read_covers_the_tables_that_its_principal_may_read() {
    let south =
        "[principals.south]\nmonitor = true\nkeys = ['*']\nread = ['open']\nwrite = ['mail']";
    let rig =
        Rig::start(Login::Certificate, &format!("[principals.north]\nadmin = ['*']\n{south}"), &[]);
    for [kind, name] in [["table", "open"], ["table", "secret"], ["stream", "mail"]] {
        drop(rig.cli("north", &[kind, "create", name], "").with_code(0));
    }
    let txn = |name, script: &str| rig.cli(name, &["txn"], script);
    let seen = txn("south", "read k\nappend mail x").with_code(0).one_json()["version"].clone();
    drop(txn("north", "put open k v").with_code(0));
    drop(txn("south", &format!("at {seen}\nread k\nappend mail x")).with_code(1));
}

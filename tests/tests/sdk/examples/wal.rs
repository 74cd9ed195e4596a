//! The log store: ids, replay after kills, and trimming.

use tests::{Node, wait_until};

use super::processes::Processes;

#[test]
fn regions_replay_from_any_id_after_kills() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(&directory.path().join("data"), &[]);
    let mut wal = Processes::start(directory.path(), &["wal"]);
    for batch in 1..=10 {
        wal.send(0, format!("append 1=a{} 2=b{batch} 1=a{}", 2 * batch - 1, 2 * batch));
        if batch == 5 {
            node.kill();
            node.start_again();
        }
        assert_eq!(wal.wait().response, format!("{{1: {}, 2: {batch}}}", 2 * batch));
    }
    wal.restart(0);
    for id in 1..=22 {
        assert_eq!(wal.call(0, &format!("read 1 {id}")), entries('a', id..=20));
    }

    // Entries 7 and 8 are in one transaction.
    assert_eq!(wal.call(0, "obsolete 1 7"), "ok");
    wait_until(|| wal.call(0, "read 1 6").contains("trimmed"));
    assert_eq!(wal.call(0, "obsolete 1 3"), "ok");
    assert_eq!(wal.call(0, "read 1 8"), entries('a', 8..=20));
    assert_eq!(wal.call(0, "read 2 0"), entries('b', 1..=10));

    // Ids continue after the whole log is obsolete, and a large entry needs no splitting.
    assert_eq!(wal.call(0, "obsolete 1 20"), "ok");
    wait_until(|| wal.call(0, "read 1 20").contains("trimmed"));
    assert_eq!(wal.call(0, "latest 1"), "20");
    assert_eq!(wal.call(0, "read 1 21"), "[]");
    let large = "x".repeat(2 << 20);
    assert_eq!(wal.call(0, &format!("append 1={large}")), "{1: 21}");
    assert!(wal.call(0, "read 1 21") == format!("[21={large}]"));

    assert_eq!(wal.call(0, "delete 2"), "ok");
    assert_eq!(wal.call(0, "latest 2"), "0");
}

fn entries(prefix: char, ids: impl Iterator<Item = u64>) -> String {
    format!("[{}]", Vec::from_iter(ids.map(|id| format!("{id}={prefix}{id}"))).join(" "))
}

//! Reads of a table's rows from a node. The fake's rows have their key as their value.

use bytes::Bytes;
use common::message::{ReadRows, Row, RowQuery};
use common::wire::PROTOCOL;
use common::{NodeId, Position, StreamId, Version};

use super::shell::Shell;

fn read(key: &[u8]) -> ReadRows {
    ReadRows::new(StreamId::FIRST_USER, Version(7), RowQuery::key(key))
}

#[test]
fn rows_pass_through_a_released_shell() {
    let (mut shell, handle) = Shell::new();
    (1..=3).for_each(|node| shell.fake.session.set_protocol(NodeId(node), PROTOCOL));
    let key = Bytes::from_iter(0..=255);
    let found = shell.run(handle.read_rows(read(&key))).unwrap();
    assert_eq!(
        found.rows,
        [Row::new(key.clone(), key, Position { version: Version(7), index: 0 })]
    );
}

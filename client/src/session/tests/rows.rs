//! Reads of a table's rows from a node. The fake's rows have their key as their value.

use core::pin::pin;

use bytes::Bytes;
use common::message::{ReadRows, Row, RowQuery};
use common::wire::PROTOCOL;
use common::{NodeId, Position, StreamId, Version};

use super::fake::peer;
use super::shell::Shell;
use crate::session::Input;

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

#[test]
fn a_read_that_waits_for_a_connection_is_sent_on_it() {
    let (mut shell, handle) = Shell::new();
    (1..=3).for_each(|node| shell.fake.disconnect(NodeId(node)));
    let mut waiting = pin!(handle.read_rows(read(b"key")));
    assert_eq!(shell.run_for(1, waiting.as_mut()), None);
    for node in (1..=3).map(NodeId) {
        let input =
            Input::Connected { node: peer(node), me: shell.fake.link(node), protocol: PROTOCOL };
        shell.fake.drive(|session, cx| session.handle(cx, input));
    }
    assert_eq!(shell.run(waiting).unwrap().rows.len(), 1);
}

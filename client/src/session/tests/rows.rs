//! Reads of a table's rows from a node. The fake's rows have their key as their value.

use core::pin::pin;

use bytes::Bytes;
use common::message::{ReadRows, Row, RowQuery};
use common::wire::PROTOCOL;
use common::{Code, NodeId, Position, StreamId, Version};

use super::fake::{Fake, peer};
use super::shell::Shell;
use crate::handle::SessionHandle;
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
    (1..=3).for_each(|node| connect(&mut shell, NodeId(node)));
    assert_eq!(shell.run(waiting).unwrap().rows.len(), 1);
}

#[test]
fn a_read_waits_for_a_loading_server_although_the_other_has_failed() {
    for failed in [0, 1] {
        let (mut shell, handle, other) = with_failed_server(failed);
        shell.fake.row_refusals.insert(other, Code::Overloaded);
        assert_eq!(shell.run(handle.read_rows(read(b"key"))).unwrap_err().code(), Code::TimedOut);
        let mut waiting = pin!(handle.read_rows(read(b"key")));
        assert_eq!(shell.run_for(12, waiting.as_mut()), None);
        shell.fake.row_refusals.remove(&other);
        assert_eq!(shell.run(waiting).unwrap().rows.len(), 1);
    }
}

#[test]
fn a_read_waits_for_the_connection_to_the_other_server_until_its_deadline() {
    let (mut shell, handle, other) = with_failed_server(0);
    shell.fake.disconnect(other);
    assert_eq!(shell.run(handle.read_rows(read(b"key"))).unwrap_err().code(), Code::DiskFull);
    let mut waiting = pin!(handle.read_rows(read(b"key")));
    assert_eq!(shell.run_for(8, waiting.as_mut()), None);
    connect(&mut shell, other);
    assert_eq!(shell.run(waiting).unwrap().rows.len(), 1);
}

#[test]
fn a_read_fails_once_each_server_has_refused_it() {
    let (mut shell, handle, other) = with_failed_server(0);
    shell.fake.row_refusals.insert(other, Code::DiskFull);
    shell.fake.seen.clear();
    let result = shell.run_for(12, pin!(handle.read_rows(read(b"key"))));
    assert_eq!(result.unwrap().unwrap_err().code(), Code::DiskFull);
    assert_eq!(shell.fake.seen, ["ReadRows"; 2]);
}

/// Also returns the table's other server.
fn with_failed_server(index: usize) -> (Shell, SessionHandle, NodeId) {
    let (mut shell, handle) = Shell::new();
    let mut nodes = Vec::from_iter((1..=3).map(NodeId));
    nodes.iter().for_each(|node| shell.fake.session.set_protocol(*node, PROTOCOL));
    nodes.retain(|node| Fake::holds(*node, StreamId::FIRST_USER));
    shell.fake.row_refusals.insert(nodes[index], Code::DiskFull);
    (shell, handle, nodes[1 - index])
}

fn connect(shell: &mut Shell, node: NodeId) {
    let input =
        Input::Connected { node: peer(node), me: shell.fake.link(node), protocol: PROTOCOL };
    shell.fake.drive(|session, cx| session.handle(cx, input));
}

//! What clients have sent, and the loop has not handled yet.
//!
//! The loop handles the messages of nodes as they arrive, and only a part of this queue in each turn. So
//! heartbeats, and the commits that are under way, do not wait behind it.

use std::collections::VecDeque;
use std::vec;

use bytes::Bytes;
use common::transport::{CloseReason, ConnectionId, Inbound};

use super::decoder::Decoded;

/// In the order of arrival. The clients' budget in the transport limits its frames.
pub(super) type ClientQueue = VecDeque<ClientEvent>;

pub(super) enum ClientEvent {
    Frames(Received),
    Closed(ConnectionId, CloseReason),
}

/// The frames that one connection has received together.
pub(super) struct Received {
    frames: vec::IntoIter<Bytes>,
    /// Empty unless a network thread has decoded them.
    decoded: vec::IntoIter<Decoded>,
    /// Holds the frames' share of the budget.
    inbound: Inbound,
}

impl Received {
    pub(super) fn new(mut inbound: Inbound) -> Self {
        let decoded = inbound.take_inspected::<Vec<Decoded>>().unwrap_or_default().into_iter();
        Self { frames: core::mem::take(&mut inbound.frames).into_iter(), decoded, inbound }
    }

    pub(super) fn has_frames(&self) -> bool {
        self.frames.len() > 0
    }
}

impl Iterator for Received {
    type Item = (ConnectionId, Bytes, Option<Decoded>);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.inbound.connection, self.frames.next()?, self.decoded.next()))
    }
}

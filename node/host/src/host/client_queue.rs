//! What clients have sent, and the loop has not handled yet.
//!
//! The loop handles the messages of nodes as they arrive, and only a part of this queue in each turn. So
//! heartbeats, and the commits that are under way, do not wait behind it.

use std::collections::VecDeque;
use std::vec;

use bytes::Bytes;
use common::transport::{CloseReason, ConnectionId, Inbound};

use super::decoder::Decoded;

/// In the order of arrival. The clients' [budget](super::network::Network::client_budget) limits its frames.
pub(super) struct ClientQueue<B = Received> {
    events: VecDeque<ClientEvent<B>>,
}

pub(super) enum ClientEvent<B = Received> {
    Frames(B),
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

impl<B: ExactSizeIterator> ClientQueue<B> {
    pub(super) const fn new() -> Self {
        Self { events: VecDeque::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn push(&mut self, event: ClientEvent<B>) {
        if !matches!(&event, ClientEvent::Frames(received) if received.len() == 0) {
            self.events.push_back(event);
        }
    }

    /// The next frame or closed connection, until `event_count` events have ended.
    pub(super) fn pop(&mut self, event_count: &mut usize) -> Option<ClientEvent<B::Item>> {
        let count_after = event_count.checked_sub(1)?;
        if let ClientEvent::Frames(received) = self.events.front_mut()?
            && received.len() > 1
        {
            return received.next().map(ClientEvent::Frames);
        }
        *event_count = count_after;
        match self.events.pop_front()? {
            ClientEvent::Frames(mut received) => received.next().map(ClientEvent::Frames),
            ClientEvent::Closed(id, reason) => Some(ClientEvent::Closed(id, reason)),
        }
    }
}

impl Received {
    pub(super) fn new(mut inbound: Inbound) -> Self {
        let decoded = inbound.take_inspected::<Vec<Decoded>>().unwrap_or_default().into_iter();
        Self { frames: core::mem::take(&mut inbound.frames).into_iter(), decoded, inbound }
    }
}

impl Iterator for Received {
    type Item = (ConnectionId, Bytes, Option<Decoded>);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.inbound.connection, self.frames.next()?, self.decoded.next()))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.frames.size_hint()
    }
}

impl ExactSizeIterator for Received {}

#[cfg(test)]
mod tests {
    use core::ops::Range;

    use super::*;

    /// The numbers of the frames, and `None` for a closed connection.
    fn take(queue: &mut ClientQueue<Range<u8>>, mut event_count: usize) -> Vec<Option<u8>> {
        let number = |event| match event {
            ClientEvent::Frames(number) => Some(number),
            ClientEvent::Closed(..) => None,
        };
        core::iter::from_fn(|| queue.pop(&mut event_count)).map(number).collect()
    }

    #[test]
    fn a_turn_can_end_within_an_event_and_the_order_stays() {
        let mut queue = ClientQueue::new();
        queue.push(ClientEvent::Frames(0..3));
        queue.push(ClientEvent::Frames(3..3));
        queue.push(ClientEvent::Closed(ConnectionId(1), CloseReason::PeerGone));
        queue.push(ClientEvent::Frames(3..5));

        assert!(matches!(queue.pop(&mut 1), Some(ClientEvent::Frames(0))));
        assert_eq!(take(&mut queue, 2), [Some(1), Some(2), None]);
        assert_eq!(take(&mut queue, 2), [Some(3), Some(4)]);
        assert!(queue.is_empty());
    }
}

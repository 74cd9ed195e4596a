//! A link with limited bandwidth, and a count of the bulk data that crosses it more than once.

use std::collections::BTreeSet;

use common::message::{CopiedPage, Message};
use common::wire::{self, Envelope};

use crate::clock::Moment;

/// One direction of a link. As in the real transports, a lane waits only for itself and more urgent lanes.
#[derive(Clone, Debug)]
pub(crate) struct Bandwidth {
    bytes_per_second: u64,
    /// By lane, the most urgent first.
    busy_until: [Moment; 3],
    /// Message type and two numbers that identify the data within it.
    seen: BTreeSet<(u16, u64, u64)>,
    pub(crate) bulk: BulkBytes,
}

/// Record bytes in pushes, copies, commits and pull responses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BulkBytes {
    pub(crate) sent: u64,
    /// The same without repeats.
    pub(crate) needed: u64,
}

impl Bandwidth {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        let busy_until = [Moment::ZERO; 3];
        Self { bytes_per_second, busy_until, seen: BTreeSet::new(), bulk: BulkBytes::default() }
    }

    /// Queues a message; returns when its last byte leaves.
    pub(crate) fn transmit(&mut self, now: Moment, envelope: &Envelope) -> Moment {
        self.count(&envelope.message);
        let takes_ns = wire::encode(envelope).len() as u64 * 1_000_000_000 / self.bytes_per_second;
        let lane = envelope.message.lane() as usize;
        let begin = self.busy_until[..=lane].iter().copied().fold(now, Moment::max);
        for delayed in self.busy_until[lane + 1..].iter_mut().filter(|until| **until > begin) {
            *delayed = delayed.plus_ns(takes_ns);
        }
        self.busy_until[lane] = begin.plus_ns(takes_ns);
        self.busy_until[lane]
    }

    fn count(&mut self, message: &Message) {
        let mut add = |first: u64, second: u64, bytes: usize| {
            self.bulk.sent += bytes as u64;
            if self.seen.insert((message.number(), first, second)) {
                self.bulk.needed += bytes as u64;
            }
        };
        match message {
            Message::Push(push) => add(push.version.0, 0, push.payload.len()),
            _ if let Some(commit) = message.commit_request() => {
                add(commit.request.0, 0, commit.payload.len())
            }
            Message::Pulled(pulled) => add(pulled.request.0, pulled.after.0, pulled.payload.len()),
            Message::Copied(_) | Message::CopiedPage(_) => {
                let Ok(CopiedPage { copied, .. }) = CopiedPage::from_message(message.clone())
                else {
                    return;
                };
                let mut blocks = copied.blocks.iter();
                for version in &copied.versions {
                    for block in blocks.by_ref().take(version.block_count as usize) {
                        add(version.version.0, block.stream.0, block.bytes as usize);
                    }
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use common::message::{Beat, CommitKind, CommitRequest};
    use common::{Epoch, Incarnation, NodeId, Peer, RequestId, Role};

    use super::*;

    #[test]
    fn bulk_data_queues_up_and_control_messages_pass_it() {
        let from = Peer { node: NodeId(1), incarnation: Incarnation(1) }.endpoint(Role::Node);
        let envelope = |message| Envelope { from, to: from, epoch: Epoch(1), message };
        let payload = bytes::Bytes::from(vec![0; 100_000]).into();
        let commit =
            CommitRequest { payload, ..CommitRequest::empty(CommitKind::User, RequestId(1)) };
        let (commit, beat) = (envelope(commit.into()), envelope(Beat {}.into()));
        let mut link = Bandwidth::new(1_000_000);
        let ms = [&commit, &commit, &beat].map(|of| link.transmit(Moment::ZERO, of).0 / 1_000_000);
        assert_eq!(ms, [100, 200, 0]);
        assert_eq!((link.bulk.sent, link.bulk.needed), (200_000, 100_000));
    }
}

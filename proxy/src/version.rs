//! Versioning: gets a batch's (previous version, version) pair from the sequencer.
//!
//! A request carries its batch's number; these are consecutive from 1. Responses may arrive in any order. A
//! repeated request gets the same pair.

use common::message::{VersionReply, VersionRequest};
use common::{Cx, Endpoint};

use crate::Proxy;
use crate::batch::Pair;

impl Proxy {
    pub(crate) fn ask_version(&self, cx: &mut Cx<'_>, number: u64) {
        // Confirm all responses before the first missing one (I15).
        let missing = self.batches.iter().find(|batch| batch.pair.is_none());
        let answered = missing.map_or(self.next_number, |batch| batch.number) - 1;
        assert!(answered < number, "batch {number} asks for what it has: {answered}");
        cx.send(self.plan.sequencer, self.plan.epoch, VersionRequest { number, answered });
    }

    pub(crate) fn handle_version_reply(&mut self, from: Endpoint, reply: VersionReply) {
        if from != self.plan.sequencer {
            return;
        }
        let next = self.next_number;
        assert!(reply.number < next, "reply {}, asked below {next}", reply.number);
        let VersionReply { number, previous_version: previous, version, commit_time, moved } =
            reply;
        let first = self.plan.first_version;
        assert!(version >= first && previous < version, "I1: {previous} -> {version}, RTV {first}");
        let Some(batch) = self.batches.iter_mut().find(|batch| batch.number == number) else {
            return;
        };
        let pair = Pair { previous, version, commit_time };
        let earlier = batch.pair.replace(pair);
        if earlier.is_none() {
            batch.moved = moved;
        }
        assert!(earlier.is_none_or(|earlier| earlier == pair), "I15: {earlier:?}, then {pair:?}");
    }
}

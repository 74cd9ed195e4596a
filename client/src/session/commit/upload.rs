//! Large commits on slow links: they do not time out while they are being sent, and are sent only once.
//!
//! A probe follows each large request on its lane, so its reply shows that the request has arrived. The
//! timeouts of that request and of those behind it count from then. A proxy keeps the records of a large
//! request that has failed, and the next commit with the same records only names them.

use common::internal::{is_large_upload, is_repeatable, transfer_time_max};
use common::message::{CommitProbe, CommitRequest, Message, RepeatCommit};
use common::{Cx, Endpoint, Epoch, InjectedBug, NodeId, Payload, RequestId, Role, Time};
use xxhash_rust::xxh3::Xxh3;

use super::state::{Phase, Sent};
use crate::session::ids::Key;
use crate::session::state::Session;

/// The large requests of one connection.
#[derive(Clone, Debug, Default)]
pub(in crate::session) struct Uploads {
    last_probe: u64,
    answered_probe: u64,
    /// When they would all have arrived over the slowest link.
    due_at: Time,
    failed: Option<Failed>,
}

#[derive(Clone, Copy, Debug)]
struct Failed {
    proxy: Endpoint,
    number: RequestId,
    bytes: usize,
    hash: u128,
}

impl Session {
    /// Sends a commit's request. Returns the probe whose reply will show that it has arrived, if it may take
    /// long.
    pub(super) fn upload(
        &mut self,
        cx: &mut Cx<'_>,
        (proxy, epoch): (Endpoint, Epoch),
        message: Message,
    ) -> Option<u64> {
        let Some(uploads) = self.cluster.uploads(proxy.node) else {
            cx.send(proxy, epoch, message);
            return None;
        };
        let message = uploads.without_known_records(cx, proxy, message);
        let large = message.commit_request().filter(|request| is_large_upload(request, cx.knobs));
        let bytes = large.map(|request| request.payload.len() as u64);
        cx.send(proxy, epoch, message);
        if let Some(bytes) = bytes {
            uploads.last_probe += 1;
            uploads.due_at = uploads.due_at.max(cx.now).plus(transfer_time_max(bytes));
            cx.send(proxy.with_role(Role::Node), Epoch::ZERO, CommitProbe::new(uploads.last_probe));
        }
        Some(uploads.last_probe).filter(|last| *last > uploads.answered_probe)
    }

    pub(in crate::session) fn handle_upload_probe(
        &mut self,
        cx: &Cx<'_>,
        node: NodeId,
        token: u64,
    ) {
        let Some(uploads) = self.cluster.uploads(node) else { return };
        uploads.answered_probe = uploads.answered_probe.max(token);
        if token >= uploads.last_probe {
            uploads.due_at = cx.now;
        }
        let has_arrived =
            |sent: &Sent| sent.proxy.node == node && sent.probe.is_some_and(|of| of <= token);
        let arrived =
            self.commits.iter().filter(|(_, commit)| commit.sent().is_some_and(has_arrived));
        for key in Vec::from_iter(arrived.map(|(key, _)| *key)) {
            self.restart_timeout(cx, key, None);
        }
    }

    /// For a request that has timed out. Returns whether it may still be on its way, and then waits again.
    pub(super) fn awaits_upload(&mut self, cx: &mut Cx<'_>, key: Key, sent: Sent) -> bool {
        let uploads = self.cluster.uploads(sent.proxy.node);
        let is_due = uploads.is_none_or(|of| cx.now >= of.due_at);
        let may_arrive = !is_due && !cx.has_bug(InjectedBug::UploadTimesOut);
        let Some(probe) = sent.probe.filter(|_| may_arrive) else { return false };
        cx.send(sent.proxy.with_role(Role::Node), Epoch::ZERO, CommitProbe::new(probe));
        self.restart_timeout(cx, key, Some(probe));
        true
    }

    /// For a commit that has got a verdict other than `Committed`.
    pub(super) fn note_failed_upload(&mut self, cx: &Cx<'_>, key: Key, sent: Sent) {
        let request = &self.commits[&key].request;
        if let Some(uploads) = self.cluster.uploads(sent.proxy.node)
            && is_repeatable(request, cx.knobs)
        {
            let (bytes, hash) = (request.payload.len(), hash_of(request));
            uploads.failed = Some(Failed { proxy: sent.proxy, number: sent.number, bytes, hash });
        }
    }

    /// The time on the link does not count against the call's deadline either.
    fn restart_timeout(&mut self, cx: &Cx<'_>, key: Key, probe: Option<u64>) {
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        if let Phase::Sent(sent) | Phase::FenceSent(sent) = &mut commit.phase {
            commit.deadline = commit.deadline.plus(cx.now.since(sent.since));
            sent.since = cx.now;
            sent.probe = probe;
        }
        self.wake_sent(cx, key);
    }
}

impl Uploads {
    fn without_known_records(&mut self, cx: &Cx<'_>, proxy: Endpoint, message: Message) -> Message {
        let Message::CommitRequest(mut request) = message else { return message };
        let is_same = |failed: &mut Failed| {
            (failed.proxy, failed.bytes) == (proxy, request.payload.len())
                && is_repeatable(&request, cx.knobs)
                && failed.hash == hash_of(&request)
        };
        let Some(Failed { number: earlier, .. }) = self.failed.take_if(is_same) else {
            return Message::CommitRequest(request);
        };
        request.payload = Payload::new();
        RepeatCommit { request: *request, earlier }.into()
    }
}

fn hash_of(request: &CommitRequest) -> u128 {
    let mut hash = Xxh3::new();
    request.payload.pieces().iter().for_each(|piece| hash.update(piece));
    hash.digest128()
}

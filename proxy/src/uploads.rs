//! Keeps the records of each client's last large request that has failed, so that they cross its link once.
//!
//! An upload may outlast the conflict window. The client then repeats the request at a fresh read version.

use core::time::Duration;
use std::collections::BTreeMap;

use common::internal::is_repeatable;
use common::message::{CommitOutcome, CommitRequest, RepeatCommit, SectionEntry};
use common::{Code, Cx, Endpoint, Mark, Payload, Peer, Refusal, RequestId, Time};

use crate::Proxy;
use crate::batch::Form;
use crate::prepare::Prepared;

#[derive(Clone, Debug, Default)]
pub(crate) struct Uploads(BTreeMap<Endpoint, Upload>);

#[derive(Clone, Debug)]
struct Upload {
    request: RequestId,
    sections: Vec<SectionEntry>,
    payload: Payload,
    prepared: Option<Box<Prepared>>,
    until: Time,
}

impl Proxy {
    pub(crate) fn handle_repeat(
        &mut self,
        cx: &mut Cx<'_>,
        client: Endpoint,
        repeat: RepeatCommit,
    ) {
        let RepeatCommit { mut request, earlier } = repeat;
        let is_same = |of: &Upload| {
            of.request == earlier && of.sections == request.sections && request.lane.is_none()
        };
        if self.uploads.0.get(&client).is_some_and(is_same) {
            let upload = self.uploads.0.remove(&client).expect("just seen");
            cx.mark(Mark::CommitRepeated);
            request.payload = upload.payload;
            self.prepared = upload.prepared.map(|of| Box::new(of.for_repeat(&request)));
        } else {
            let refusal = Refusal::new(Code::Overloaded, "the proxy no longer has the records");
            request = common::transaction::refused(&request, &refusal);
        }
        self.handle_commit(cx, client, Box::new(request), Form::Single);
    }
}

impl Uploads {
    /// Beside the open requests, they take at most a quarter of `proxy_bytes_max`, and as much again for
    /// their compressed blocks.
    pub(crate) fn keep(
        &mut self,
        cx: &Cx<'_>,
        client: Endpoint,
        (request, prepared): (&CommitRequest, Option<Box<Prepared>>),
        outcome: &CommitOutcome,
    ) {
        let may_succeed = match outcome {
            CommitOutcome::Committed { .. } => false,
            CommitOutcome::Conflict { .. } | CommitOutcome::TooOld { .. } => true,
            CommitOutcome::Refused(refusal) => refusal.code() == Code::Overloaded,
        };
        if !may_succeed || !is_repeatable(request, cx.knobs) {
            return;
        }
        self.0.remove(&client);
        let CommitRequest { request, sections, payload, .. } = request.clone();
        let bytes = self.0.values().map(|of| of.payload.len()).sum::<usize>() + payload.len();
        if bytes as u64 <= cx.knobs.proxy_bytes_max / 4 {
            let until = cx.now.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
            self.0.insert(client, Upload { request, sections, payload, prepared, until });
        }
    }

    pub(crate) fn expire(&mut self, now: Time) {
        self.0.retain(|_, upload| upload.until > now);
    }

    pub(crate) fn forget(&mut self, peer: Peer) {
        self.0.retain(|client, _| client.peer() != peer);
    }
}

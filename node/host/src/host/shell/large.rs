//! Gives the work on large messages to workers, so that no step takes time for each record.

use std::collections::BTreeSet;

use common::internal::is_large_upload;
use common::message::{CommitRequest, Pulling, Refused};
use common::transaction::{refused, request_bytes};
use common::wire::Envelope;
use common::{Endpoint, Knobs, Message, Refusal, RequestId};
use node::internal::{BlockJob, BuiltBlocks, Input, prepare};

use super::Shell;
use crate::access::{Checker, Principal};
use crate::host::decoder::Request;
use crate::host::guard::Lookup;
use crate::host::workers::{Size, Workers};

/// Compressing more records for an earlier release takes over about 50 ms.
const DOWNGRADED_BYTES_MAX: u64 = 8 << 20;
/// The size from which a batch's blocks take longer to build than to hand over.
pub(super) const BLOCK_JOB_BYTES_MIN: u64 = 32 << 10;

/// Each kind of job has its own workers, so that neither readers nor refused callers delay a commit.
pub(super) struct Jobs {
    permissions: Workers<Done>,
    commits: Workers<Done>,
    blocks: Workers<Done>,
    block_job_count: u64,
    responses: Workers<Done>,
    /// The pulls of those responses.
    downgrading: BTreeSet<(Endpoint, RequestId)>,
}

/// The result of a worker.
pub(super) enum Done {
    Permission(Request, Option<Lookup>),
    Prepared(Request),
    Blocks(Box<BuiltBlocks>),
    /// With the response's announcement.
    Downgraded(Envelope, Pulling),
}

impl Jobs {
    pub(super) fn new(knobs: &Knobs, proxy_threads: usize) -> Self {
        Self {
            permissions: Workers::new(knobs.proxy_bytes_max / 2),
            commits: Workers::new(knobs.proxy_bytes_max),
            blocks: Workers::with_threads(proxy_threads, knobs.proxy_bytes_max / 2),
            block_job_count: 0,
            responses: Workers::new(knobs.proxy_bytes_max / 2),
            downgrading: BTreeSet::new(),
        }
    }

    /// `None` while nothing runs.
    pub(super) async fn next(&mut self) -> Option<Done> {
        tokio::select! {
            biased;
            Some(done) = self.blocks.next() => Some(done),
            Some(done) = self.commits.next() => Some(done),
            Some(done) = self.permissions.next() => Some(done),
            Some(done) = self.responses.next() => Some(done),
            else => None,
        }
    }

    pub(super) const fn has_block_threads(&self) -> bool {
        self.blocks.threads_max() > 0
    }

    pub(super) fn is_building_blocks(&self) -> bool {
        self.blocks.is_running()
    }

    pub(super) const fn report(&self) -> status::ProxyThreads {
        status::ProxyThreads { threads: self.blocks.threads_max(), jobs: self.block_job_count }
    }
}

impl Shell {
    /// All later commits wait for these, so no other event may delay them.
    pub(super) fn take_built_blocks(&mut self) {
        while let Some(done) = self.jobs.blocks.try_next() {
            self.handle_done(done);
        }
    }

    pub(super) fn handle_done(&mut self, done: Done) {
        match done {
            Done::Permission(request, lookup) => self.authorize([(request, lookup)]),
            Done::Prepared(Request { connection, envelope, checks }) => {
                // The proxy would take the request for that of a new client, which never leaves.
                if self
                    .peers
                    .get(connection)
                    .is_some_and(|of| of.peer == Some(envelope.from.peer()))
                {
                    self.step(Input::Prepared(envelope, checks.prepared.expect("it has a commit")));
                }
            }
            Done::Blocks(built) => self.step(Input::Blocks(built)),
            Done::Downgraded(envelope, pulling) => {
                self.jobs.downgrading.remove(&(envelope.to, pulling.request));
                self.has_sent = true;
                self.peers.send(&envelope);
                self.peers.send(&Envelope { message: pulling.into(), ..envelope });
            }
        }
    }

    pub(super) fn check_permission(
        &mut self,
        mut request: Request,
        lookup: Option<Lookup>,
        (checker, principal): (Checker, Principal),
    ) {
        let size = Size { input_bytes: request_bytes(commit_of(&request)), buffer_bytes: 0 };
        if let Err(refusal) = self.jobs.permissions.check_room(size) {
            return self.refuse_commit(&request, &refusal);
        }
        self.jobs.permissions.submit(size, move || {
            request.checks.permission = Some(checker.check(&principal, &request.envelope.message));
            Done::Permission(request, lookup)
        });
    }

    pub(super) fn prepare(&mut self, mut request: Request) {
        let (knobs, catalog) = (self.machine.knobs().clone(), self.catalog());
        let commit = commit_of(&request);
        // A block is gathered, and then compressed.
        let buffer_bytes =
            if is_large_upload(commit, &knobs) { 2 * commit.payload.len() } else { 0 };
        let size = Size { input_bytes: request_bytes(commit), buffer_bytes: buffer_bytes as u64 };
        if let Err(refusal) = self.jobs.commits.check_room(size) {
            return self.refuse_commit(&request, &refusal);
        }
        self.jobs.commits.submit(size, move || {
            request.checks.prepared =
                prepare(&knobs, &catalog, &request.envelope.message).map(Box::new);
            Done::Prepared(request)
        });
    }

    pub(super) fn build_blocks(&mut self, job: BlockJob) {
        let knobs = self.machine.knobs().clone();
        // The proxy has admitted the input.
        let size = Size { input_bytes: 0, buffer_bytes: 2 * job.bytes() };
        self.jobs.block_job_count += 1;
        self.jobs.blocks.submit(size, move || Done::Blocks(Box::new(job.run(&knobs))));
    }

    /// Sends a message, unless a worker must first compress it for an earlier client.
    pub(super) fn send_or_downgrade(&mut self, mut envelope: Envelope) {
        let is_downgrading = |request| self.jobs.downgrading.contains(&(envelope.to, request));
        let (pulled, protocol) = match &envelope.message {
            // The client would send its next pull, whose response would overtake this one.
            Message::Pulling(pulling) if is_downgrading(pulling.request) => return,
            Message::Pulled(pulled) if is_downgrading(pulled.request) => return,
            Message::Pulled(pulled)
                if let Some(protocol) = self.peers.client_protocol(envelope.to) =>
            {
                (pulled, protocol)
            }
            _ => return self.peers.send(&envelope),
        };
        let bytes = pulled.bytes_to_downgrade(protocol);
        if bytes <= DOWNGRADED_BYTES_MAX {
            return self.peers.send(&envelope);
        }
        // The uncompressed size also limits the time that the queue takes.
        let size = Size { input_bytes: bytes, buffer_bytes: 2 * bytes };
        if let Err(refusal) = self.jobs.responses.check_room(size) {
            envelope.message = Refused { request: pulled.request, refusal }.into();
            return self.peers.send(&envelope);
        }
        let pulled = pulled.clone();
        self.jobs.downgrading.insert((envelope.to, pulled.request));
        self.jobs.responses.submit(size, move || {
            envelope.message = pulled.for_protocol(protocol).expect("it has such a block").into();
            Done::Downgraded(envelope, Pulling { request: pulled.request, through: pulled.through })
        });
    }

    fn refuse_commit(&mut self, request: &Request, refusal: &Refusal) {
        let message = refused(commit_of(request), refusal).into();
        self.step(Input::Message(Envelope { message, ..request.envelope }));
    }
}

fn commit_of(request: &Request) -> &CommitRequest {
    request.envelope.message.commit_request().expect("only commits have slow checks")
}

//! The part of a node's shell that carries out requests to the archive, and reports to the other nodes.

use core::cell::{Cell, RefCell};
use std::rc::Rc;

use archive::Reader;
use archive::internal::{Location, Member};
use common::archive::{Read, Request, Response};
use common::{Message, NodeId, Prng, Time, Version};
use node::internal::{Action, Context, Input, step};
use node::{ArchiveRequestId, Node};

use super::bucket::LOCATION;
use super::{Archive, HOME};
use crate::tasks::Executor;

pub(crate) struct Reads {
    archive: Rc<Archive>,
    node: NodeId,
    /// `None` during a poll.
    poll_at: Rc<Cell<Option<Time>>>,
    executor: Rc<Executor>,
    reader: Reader,
    responses: Rc<RefCell<Vec<(ArchiveRequestId, Response)>>>,
}

impl Reads {
    pub(crate) fn new(archive: Rc<Archive>, node: NodeId, rng: &mut Prng) -> Self {
        let reader = archive.reader(node, LOCATION, *rng.pick(&[0, 100 << 10, 10 << 20]));
        archive.forget_mount(node, rng);
        archive.members.borrow_mut().insert(node, Member::default());
        Self {
            archive,
            node,
            poll_at: Rc::new(Some(Time::ZERO).into()),
            executor: Rc::new(Executor::new(Prng::new(rng.next()))),
            reader,
            responses: Rc::default(),
        }
    }

    /// Notes the evictions that a node may adopt from a message.
    pub(crate) fn note_message(&self, node: NodeId, message: &Message) {
        if matches!(message, Message::CopiedWithEvictions(_) | Message::CopiedPage(_))
            && let Ok(copied) = common::message::CopiedPage::from_message(message.clone())
        {
            self.archive
                .evictions
                .borrow_mut()
                .extend(copied.evictions.iter().map(|eviction| (node, *eviction)));
        }
    }

    /// Passes requests and responses on until all wait.
    pub(crate) fn run(&self, node: &mut Node, s: &mut Context<'_>) {
        if self.poll_at.get().is_some_and(|at| at <= s.now) {
            let newest = node.log_server().eviction_status().newest;
            self.poll(s.now, newest.map_or(Version::ZERO, |eviction| eviction.last));
        }
        loop {
            let earlier_count = s.out.len();
            step(node, s, Input::DispatchArchiveRequests);
            for action in s.out.drain(earlier_count..) {
                let Action::Archive(id, request) = action else { unreachable!("{action:?}") };
                self.start(id, *request);
            }
            self.executor.run(s.now, s.wall);
            let responses = self.responses.take();
            if responses.is_empty() {
                return;
            }
            for (id, response) in responses {
                if let Response::Checked(_, evictions) = &response {
                    self.archive
                        .evictions
                        .borrow_mut()
                        .extend(evictions.iter().map(|of| (node.peer().node, *of)));
                }
                step(node, s, Input::Archive(id, response));
            }
        }
    }

    /// The reader's manifest is outdated in between.
    fn poll(&self, now: Time, evicted: Version) {
        let archive = self.archive.clone();
        let reader = self.reader.clone();
        let poll_at = self.poll_at.clone();
        let node = self.node;
        poll_at.set(None);
        self.executor.spawn(Box::pin(async move {
            reader.refresh().await.unwrap_or_else(|error| archive.judge(&error));
            Location(&reader).recheck_damage().await.unwrap_or_else(|error| archive.judge(&error));
            let member = Member { home: HOME, evicted, ..Location(&reader).member() };
            archive.members.borrow_mut().insert(node, member);
            poll_at.set(Some(now.plus(archive.settings.interval / 2)));
        }));
    }

    fn start(&self, id: ArchiveRequestId, request: Request) {
        let archive = self.archive.clone();
        let reader = self.reader.clone();
        let responses = self.responses.clone();
        if let Request::Verify(planned) = &request {
            archive.tell_members(self.node, &reader);
            let lasts = planned.iter().map(|(_, eviction)| eviction.last);
            archive.mistakes.planned.update(|known| lasts.fold(known, Version::max));
        }
        let is_of_evicted =
            !matches!(request, Request::Verify(_) | Request::Read(Read { needs: None, .. }));
        self.executor.spawn(Box::pin(async move {
            let response = reader.respond(&request).await.inspect_err(|error| {
                archive.judge(error);
                if is_of_evicted && !error.is_transient() {
                    archive.fail("I23.lost", error.to_string());
                }
            });
            let through =
                if let Ok(Response::Blocks(through, _)) = response { Some(through) } else { None };
            responses.borrow_mut().push((id, response.unwrap_or_else(Response::from)));
            if let Some(through) = through {
                reader.read_ahead(&request, through).await;
            }
        }));
    }
}

impl Drop for Reads {
    fn drop(&mut self) {
        self.executor.stop();
        self.archive.members.borrow_mut().remove(&self.node);
        // The restart mounts it.
        self.archive.server.borrow_mut().unmounted.take_if(|node| *node == self.node);
    }
}

impl core::fmt::Debug for Reads {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "reads of manifest {}", self.reader.manifest_number())
    }
}

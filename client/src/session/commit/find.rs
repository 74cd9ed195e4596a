//! Finds the outcome of a commit by its id, and then its offsets.

use core::iter::repeat;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use common::message::{CommitOutcome, FoundId, FoundSection, IdFound, Message};
use common::{Class, Code, Cx, IdempotencyId, LIFE_VERSIONS_MAX, Mark, Position, Time, Version};

use super::state::{Phase, Sent};
use super::{ATTEMPTS_MAX, too_old};
use crate::session::ids::{Item, Key, Owner};
use crate::session::lane::broken;
use crate::session::request::state::{Ask, Reply};
use crate::session::request::unexpected;
use crate::session::results::Committed;
use crate::session::state::Session;
use crate::{Block, Error};

/// Enough for one block's entry when its offsets are looked up; one version always fits.
const LOCATE_BYTES: u64 = 1;

impl Session {
    pub(super) fn settle_fence(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        sent: Sent,
        outcome: CommitOutcome,
    ) {
        match outcome {
            CommitOutcome::Committed { position, .. } => self.find_id(cx, key, position.version),
            CommitOutcome::Conflict { version, .. } | CommitOutcome::TooOld { version } => {
                self.find_id(cx, key, version);
            }
            CommitOutcome::Refused(refusal) if refusal.code().class() == Class::FixRequest => {
                self.finish_commit(cx, key, Err(Error::Unknown(refusal)));
            }
            CommitOutcome::Refused(refusal) => {
                if refusal.code() != Code::Overloaded {
                    self.suspect(sent.proxy);
                }
                let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
                commit.phase = Phase::Fence;
                let wait = commit.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
                let wait = wait.max(Duration::from_millis(u64::from(refusal.retry_after_ms)));
                self.alarms.set(Item::Commit(key), cx.now.plus(wait));
            }
        }
    }

    pub(in crate::session) fn abandon_commits_in_doubt(
        &mut self,
        cx: &mut Cx<'_>,
        refusal: &common::Refusal,
    ) {
        let in_doubt = self
            .commits
            .iter()
            .filter(|(_, commit)| matches!(commit.phase, Phase::Fence | Phase::Find(_)));
        for key in Vec::from_iter(in_doubt.map(|(key, _)| *key)) {
            let Some(commit) = self.commits.get_mut(&key) else { continue };
            if let Some(request) = commit.asked.take() {
                self.forget_request(request);
            }
            self.finish_commit(cx, key, Err(Error::Unknown(refusal.clone())));
        }
    }

    /// Looks up the id through at least `at_least`, after which no request sent so far can commit under it.
    pub(super) fn find_id(&mut self, cx: &mut Cx<'_>, key: Key, at_least: Version) {
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        let id = commit.request.id.expect("only a transaction with an id is looked for");
        commit.phase = Phase::Find(at_least);
        self.alarms.clear(Item::Commit(key));
        self.ask_log(cx, key, Ask::FindId { id, at_least }, None);
    }

    pub(super) fn ask_log(&mut self, cx: &mut Cx<'_>, key: Key, ask: Ask, deadline: Option<Time>) {
        let asked = self.ask(cx, Owner::Commit(key), ask, deadline);
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        let earlier = commit.asked.replace(asked);
        assert_eq!(earlier, None, "{key:?} asks {asked:?} in {:?}", commit.phase);
    }

    /// Handles a log server's response to a commit's id lookup or offset lookup.
    pub(in crate::session) fn handle_commit_response(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        reply: Reply,
    ) {
        let Some(commit) = self.commits.get_mut(&key) else { return };
        assert!(commit.asked.take().is_some(), "{key:?} is told in {:?}", commit.phase);
        match (commit.phase.clone(), reply) {
            (Phase::Check, Reply::Message(Message::IdFound(reply))) => match reply.found {
                Some(found) => self.handle_found(cx, key, found),
                None => {
                    let commit = self.commits.get_mut(&key).expect("looked up above");
                    if let Err(error) = commit.prove_absent(&reply) {
                        return self.finish_commit(cx, key, Err(error));
                    }
                    commit.is_checked = true;
                    commit.phase = Phase::Send;
                    self.ready.insert(Item::Commit(key));
                }
            },
            (Phase::Check, reply) => self.finish_commit(cx, key, Err(unexpected(reply))),
            (Phase::Find(_), Reply::Message(Message::IdFound(reply))) => {
                let was_unknown = commit.fenced;
                match reply.found {
                    Some(found) => {
                        if was_unknown {
                            cx.mark(Mark::UnknownCommitted);
                        }
                        self.handle_found(cx, key, found);
                    }
                    None => {
                        if was_unknown {
                            cx.mark(Mark::UnknownAbsent);
                        }
                        self.saw(reply.through, cx.now);
                        self.handle_absent(cx, key, &reply);
                    }
                }
            }
            (Phase::Locate(found, place), reply) => {
                self.handle_located(cx, key, found, place, reply);
            }
            // Another replica of the id stream may respond, so repeat the lookup after a backoff.
            (_, Reply::Refused(refusal))
                if !matches!(refusal.code().class(), Class::FixRequest | Class::Corrupt) =>
            {
                let commit = self.commits.get_mut(&key).expect("looked up above");
                let wait = commit.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
                self.alarms.set(Item::Commit(key), cx.now.plus(wait));
            }
            (_, reply) => {
                let error = unexpected(reply);
                self.finish_commit(cx, key, Err(Error::Unknown(error.refusal().clone())));
            }
        }
    }

    /// Unless a response was lost, the commit under the id is another call's.
    fn handle_found(&mut self, cx: &mut Cx<'_>, key: Key, found: FoundId) {
        let commit = &self.commits[&key];
        let own = commit.request.sections.iter().map(|section| section.stream);
        if commit.has_callers_id() && !own.eq(found.sections.iter().map(|section| section.stream)) {
            let detail = format!(
                "the commit at {} has used this idempotency id, and wrote to other streams",
                found.position
            );
            return self.finish_commit(cx, key, Err(Error::new(Code::IdReused, detail)));
        }
        if let Some(repeat) = commit.repeat.as_ref().filter(|_| !commit.is_in_doubt) {
            repeat.set();
        }
        if commit.is_batch() {
            cx.mark(Mark::AppendBatchFound);
        }
        self.locate(cx, key, found, 0);
    }

    /// Handles a lookup that did not find the id, when no earlier request can commit any more. Resends the
    /// transaction if that is safe.
    fn handle_absent(&mut self, cx: &mut Cx<'_>, key: Key, reply: &IdFound) {
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        if let Err(error) = commit.prove_absent(reply) {
            return self.finish_commit(cx, key, Err(error));
        }
        commit.attempts += 1;
        if let Some(lane) = commit.lane {
            return self.finish_commit(cx, key, Err(broken(lane)));
        }
        if commit.attempts >= ATTEMPTS_MAX || (commit.pinned && commit.has_callers_id()) {
            let detail = "the response was lost, and the transaction did not commit";
            return self.finish_commit(cx, key, Err(Error::new(Code::Conflict, detail)));
        }
        let read_version = commit.request.read_version;
        // A proxy would check all its records before the resolvers refuse it.
        if commit.pinned && read_version < reply.through.minus_saturating(LIFE_VERSIONS_MAX) {
            return self.finish_commit(cx, key, Err(too_old(read_version, reply.through)));
        }
        commit.is_in_doubt = false;
        if commit.pinned {
            // A fence may have written the old id above the read version. No other call knows the new id.
            commit.request.id = Some(IdempotencyId::generated(cx.rng.bytes16()));
            commit.fenced = false;
            commit.absent_through = read_version;
        } else {
            commit.request.read_version = reply.through;
        }
        let wait = Duration::from_millis(cx.knobs.client_timeout_ms);
        commit.deadline = commit.deadline.max(cx.now.plus(wait));
        commit.phase = Phase::Send;
        let pause = commit.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        self.alarms.set(Item::Commit(key), cx.now.plus(pause));
    }

    /// Completes a commit that was found by its id. Offsets that the responding log server does not have are
    /// read from their blocks, starting with the section at index `from`.
    pub(super) fn locate(&mut self, cx: &mut Cx<'_>, key: Key, found: FoundId, from: usize) {
        let missing = |section: &FoundSection| section.base_offset.is_none();
        let place = found.sections.iter().skip(from).position(missing).map(|place| from + place);
        let Some(place) = place else {
            let offsets = found.sections.iter().map(|s| (s.stream, s.base_offset)).collect();
            let FoundId { position, commit_time, .. } = found;
            let committed = Committed { position, commit_time, offsets };
            return self.finish_commit(cx, key, Ok(committed));
        };
        let holders = self.cluster.holders(found.sections[place].stream);
        if holders.is_empty() {
            return self.locate_later(cx, key, found, place);
        }
        let ask = Ask::Pull {
            at: *cx.rng.pick(&holders),
            streams: vec![found.sections[place].stream],
            after: found.position.version.minus_saturating(1),
            bytes_max: LOCATE_BYTES,
            wait_ms: 0,
            want: Version::ZERO,
            filter: Arc::default(),
        };
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        commit.phase = Phase::Locate(found, place);
        // The verdict is known, so the commit's deadline no longer applies. This request has its own.
        self.alarms.clear(Item::Commit(key));
        let deadline = cx.now.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
        self.ask_log(cx, key, ask, Some(deadline));
    }

    fn handle_located(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        mut found: FoundId,
        place: usize,
        reply: Reply,
    ) {
        let passes = match &reply {
            // The server does not know yet that the version is committed; the block is not trimmed.
            Reply::Message(Message::Pulled(pulled)) => pulled.through < found.position.version,
            Reply::Message(_) => false,
            Reply::Refused(refusal) => refusal.code().class() == Class::Wait,
            Reply::Lost | Reply::Late => true,
        };
        if passes {
            return self.locate_later(cx, key, found, place);
        }
        if let Reply::Message(Message::Pulled(pulled)) = reply
            && pulled.versions.first().is_some_and(|first| first.version == found.position.version)
            && let Some([entry]) = pulled.blocks.get(..pulled.versions[0].block_count as usize)
            && entry.stream == found.sections[place].stream
            && let Some(body) = pulled.payload.slice(0, entry.bytes as usize)
        {
            fill_offsets(&mut found, &self.commits[&key].section_indexes(), entry, &body);
        }
        self.locate(cx, key, found, place + 1);
    }

    /// Retries an offset lookup after a backoff, or leaves the offset out once the attempts are used up.
    fn locate_later(&mut self, cx: &mut Cx<'_>, key: Key, found: FoundId, place: usize) {
        let commit = self.commits.get_mut(&key).expect("the caller has looked it up");
        commit.attempts += 1;
        if commit.attempts >= ATTEMPTS_MAX {
            return self.locate(cx, key, found, place + 1);
        }
        let wait = commit.backoff.next(cx.knobs.client_backoff_ms_max, cx.rng);
        commit.phase = Phase::Locate(found, place);
        self.alarms.set(Item::Commit(key), cx.now.plus(wait));
    }
}

/// Takes the offsets of a commit's sections from the block of one stream. A lone one has no `indexes`.
fn fill_offsets(
    found: &mut FoundId,
    indexes: &[u16],
    entry: &common::message::PulledBlock,
    body: &bytes::Bytes,
) {
    let Position { version, index } = found.position;
    let Ok(block) = Block::check(version, <_>::default(), entry, body, &Arc::default()) else {
        return;
    };
    let offsets = BTreeMap::from_iter(block.sections().map(|(offset, of)| (of.index, offset)));
    for (own, after) in found.sections.iter_mut().zip(indexes.iter().chain(repeat(&0))) {
        if own.stream == entry.stream {
            own.base_offset = offsets.get(&(index + after)).copied().or(own.base_offset);
        }
    }
}

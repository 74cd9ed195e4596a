//! Holds a native client to the limits of its principal.
//!
//! ```text
//!  within its byte rate                      responses leave at once
//!  ahead of it by up to DELAY_MAX            responses are delayed, which slows the client without an error
//!  further ahead, or too many pulls wait     commits and pulls are refused as `overloaded`
//! ```
//!
//! Responses wait rather than requests: a waiting commit takes memory, and its read version ages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use common::message::{CommitKind, CommitOutcome, CommitReply, Pull, Refused};
use common::transaction::request_bytes;
use common::wire::Envelope;
use common::{Knobs, Message, Refusal, RequestId, Role};

use crate::access::Direction::{Read, Write};
use crate::access::{Account, Slot};

/// Well below the default `client_timeout_ms`.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Further responses of a connection leave at once. Refusals still enforce the rate.
const DELAYED_MAX: usize = 4096;
/// A pull that is unanswered for this long after its wait has ended counts as lost.
const PULL_GRACE: Duration = Duration::from_secs(30);

/// The state of one connection.
pub(super) struct Throttle {
    account: Account,
    _connection: Slot,
    /// The unanswered ones, and when each counts as lost.
    pulls: BTreeMap<RequestId, (Instant, [Slot; 2])>,
    delayed: BTreeSet<(Role, RequestId)>,
}

/// What becomes of a request.
#[must_use]
pub(super) enum Inbound {
    Dispatch,
    /// A retransmission whose response is being delayed.
    Ignore,
    Refuse(Refusal),
}

/// What becomes of a response.
#[must_use]
pub(super) enum Outbound {
    Send,
    /// Call [`Throttle::release`] afterwards.
    Delay(RequestId, Duration),
    Replace(Refused),
}

impl Throttle {
    pub(super) fn connect(account: Account) -> Result<Self, Refusal> {
        let _connection = account.connect()?;
        Ok(Self { account, _connection, pulls: BTreeMap::new(), delayed: BTreeSet::new() })
    }

    /// May lower the size that a pull asks for.
    pub(super) fn handle_request(&mut self, envelope: &mut Envelope, knobs: &Knobs) -> Inbound {
        let is_delayed = |request| self.delayed.contains(&(envelope.to.role, request));
        let admitted = match &mut envelope.message {
            Message::Pull(pull) if is_delayed(pull.request) => return Inbound::Ignore,
            Message::Pull(pull) => self.admit_pull(pull, knobs),
            Message::ReadRows(_) => self.account.pause_within(Read, DELAY_MAX).map(drop),
            other => match other.commit_request() {
                Some(commit) if is_delayed(commit.request) => return Inbound::Ignore,
                // A fence has no records, and the client needs it to learn an outcome.
                Some(commit) if commit.kind != CommitKind::Fence => {
                    self.account.admit(Write, request_bytes(commit), DELAY_MAX).map(drop)
                }
                _ => Ok(()),
            },
        };
        admitted.map_or_else(Inbound::Refuse, |()| Inbound::Dispatch)
    }

    pub(super) fn handle_response(&mut self, envelope: &Envelope) -> Outbound {
        let (request, delay) = match &envelope.message {
            Message::CommitReply(CommitReply { outcome: CommitOutcome::Refused(_), .. }) => {
                return Outbound::Send;
            }
            Message::CommitReply(reply) => {
                (reply.request, Ok(self.account.pause(Write).min(DELAY_MAX)))
            }
            Message::Pulled(pulled) => {
                self.pulls.remove(&pulled.request);
                (pulled.request, self.charge_read(pulled.payload.len()))
            }
            Message::Rows(rows) => (rows.request, self.charge_read(rows.bytes())),
            // Commits are numbered apart from pulls.
            Message::Refused(refused) if !matches!(envelope.from.role, Role::Proxy(_)) => {
                self.pulls.remove(&refused.request);
                return Outbound::Send;
            }
            _ => return Outbound::Send,
        };
        let delay = match delay {
            Ok(delay) => delay,
            Err(refusal) => return Outbound::Replace(Refused { request, refusal }),
        };
        let is_delayed = !delay.is_zero()
            && self.delayed.len() < DELAYED_MAX
            && self.delayed.insert((envelope.from.role, request));
        if is_delayed { Outbound::Delay(request, delay) } else { Outbound::Send }
    }

    pub(super) fn release(&mut self, from: Role, request: RequestId) {
        self.delayed.remove(&(from, request));
    }

    pub(super) fn forget_lost_pulls(&mut self, now: Instant) {
        self.pulls.retain(|_, (lost_at, _)| now < *lost_at);
    }

    /// Checks the rate again, because one commit may have woken many pulls.
    fn charge_read(&self, bytes: usize) -> Result<Duration, Refusal> {
        self.account.admit(Read, bytes as u64, DELAY_MAX)
    }

    fn admit_pull(&mut self, pull: &mut Pull, knobs: &Knobs) -> Result<(), Refusal> {
        let slots = match self.pulls.remove(&pull.request) {
            // A cancellation.
            _ if pull.bytes_max == 0 => return Ok(()),
            Some((_, slots)) => slots,
            None => {
                self.account.pause_within(Read, DELAY_MAX)?;
                self.account.begin_pull(knobs.pulls_waiting_max)?
            }
        };
        let wait = Duration::from_millis(knobs.pull_wait_ms_max.min(pull.wait_ms.into()));
        self.pulls.insert(pull.request, (Instant::now() + wait + PULL_GRACE, slots));
        if let Some(bytes) = self.account.read_bytes_max() {
            pull.bytes_max = bytes.min(pull.bytes_max.into()) as u32;
        }
        Ok(())
    }
}

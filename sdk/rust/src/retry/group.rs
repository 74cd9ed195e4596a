//! Commits the waiters of a hot key in one version, each as a transaction of its own.
//!
//! ```text
//!  first:   runs --invites--> ........ --invites--> ........ --> commits all, or none --> outcomes
//!  second:             runs on the first's writes
//!  third:                                   runs on those of both
//! ```
//!
//! All members read at the first one's version, and take consecutive positions. So the group is a serial run,
//! and conflicts if another writer has changed anything that a member has read (I28).

use core::iter::once;
use core::time::Duration;

use client::internal::MemberCommit;
use futures_channel::oneshot;

use super::commit::await_commit;
use super::queue::Turn;
use crate::transaction::{Buffer, Writes};
use crate::{Code, Database, Version};

/// Members run one after the other, and a conflict of one repeats all.
const MEMBERS_MAX: usize = 16;
/// How long the first member waits for all others.
const GATHER_TIME_MAX: Duration = Duration::from_millis(50);
/// After the cluster has refused a group as such, as it does with the audit.
const PAUSE: Duration = Duration::from_mins(1);

/// Asks a waiter to run on the writes of a group's earlier members. Dropping it declines.
pub(super) struct Invitation {
    pub(super) read_version: Version,
    pub(super) writes: Writes,
    reply: oneshot::Sender<Member>,
}

/// The later members of a group, in order.
pub(super) struct Group(Vec<Member>);

struct Member {
    request: client::Transaction,
    /// With those of the earlier members.
    writes: Writes,
    /// Dropping it tells the member that nothing was sent.
    commit: oneshot::Sender<MemberCommit>,
}

/// `Ok(None)` if nothing has committed, so that each member may try alone.
pub(super) type Outcome = Result<Option<client::Committed>, client::Error>;

impl Group {
    /// Invites the waiters behind `turn`, until one declines.
    pub(super) async fn gather(db: &Database, turn: &Turn, first: &Buffer) -> Option<Self> {
        let read_version = first.read_version?;
        let (mut members, deadline) = (Vec::<Member>::new(), db.deadline(GATHER_TIME_MAX));
        let count_max = MEMBERS_MAX.min(db.0.knobs.batch_transactions_max as usize);
        while 1 + members.len() < count_max
            && db.0.clock.now() < deadline
            && let Some(waiter) = turn.take_groupable(db.0.clock.now())
        {
            let writes = members.last().map_or(first.writes(), |last| &last.writes).clone();
            let (reply, member) = oneshot::channel();
            waiter.invite(Invitation { read_version, writes, reply });
            let Ok(Ok(member)) = db.until(deadline, "a group's member", member).await else {
                break;
            };
            members.push(member);
        }
        (!members.is_empty()).then_some(Self(members))
    }

    /// Gives the later members their parts of the commit, and returns the outcome of the first.
    pub(super) async fn commit(
        self,
        db: &Database,
        first: client::Transaction,
        deadline: Duration,
    ) -> Outcome {
        // Those after a member that has left have read its writes.
        let present = self.0.into_iter().take_while(|member| !member.commit.is_canceled());
        let (later, senders): (Vec<_>, Vec<_>) = present.map(|of| (of.request, of.commit)).unzip();
        let mut commits = db.0.session.commit_group(once(first).chain(later).collect());
        for (sender, commit) in senders.into_iter().zip(commits.split_off(1)) {
            let _left = sender.send(commit);
        }
        outcome(db, commits.remove(0), deadline).await
    }
}

impl Invitation {
    /// `buffer` has begun with the invitation's writes.
    pub(super) async fn accept(
        self,
        db: &Database,
        mut buffer: Buffer,
        deadline: Duration,
    ) -> Outcome {
        // It declares no writes, because the buffer also has the earlier members' rows. The proxy adds them.
        let request = buffer.take_request(0, db.0.knobs.key_bytes_max as usize);
        let (commit, given) = oneshot::channel();
        drop(self.reply.send(Member { request, writes: buffer.into_writes(), commit }));
        match given.await {
            Ok(commit) => outcome(db, commit, deadline).await,
            Err(_not_sent) => Ok(None),
        }
    }
}

impl core::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Invitation").finish_non_exhaustive()
    }
}

async fn outcome(db: &Database, commit: MemberCommit, deadline: Duration) -> Outcome {
    match await_commit(db, commit, deadline).await {
        Ok(committed) => Ok(Some(committed)),
        Err(error @ client::Error::Unknown(_)) => Err(error),
        Err(error) => {
            if error.code() == Code::Unsupported {
                db.0.queues.pause_groups(db.deadline(PAUSE));
            }
            Ok(None)
        }
    }
}

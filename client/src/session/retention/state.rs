//! The state of retention operations.

use core::time::Duration;
use std::sync::Arc;

use common::ages::VersionAges;
use common::internal::{ConsumerCursors, LedgerScope};
use common::message::LedgerExcerpt;
use common::retention::{Cursor, Expiry, Policy};
use common::{StreamId, Version, WallTime};

use crate::session::results::Enforced;

/// Where a new cursor begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CursorStart {
    /// At the oldest data that is left.
    Oldest,
    /// After the latest committed version.
    Newest,
    /// After this version.
    Behind(Version),
}

/// A cursor to be created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewCursor {
    /// The stream.
    pub stream: StreamId,
    /// The consumer's name, which follows the rules for stream names.
    pub name: String,
    /// Where it begins.
    pub start: CursorStart,
    /// The time within which the cursor should be advanced; 0 for no lease.
    pub lease_ms: u64,
    /// The action when the lease expires.
    pub expiry: Expiry,
}

/// The ledger operation that a call requests.
#[derive(Clone, Debug)]
pub(in crate::session) enum Want {
    List,
    /// Looks up these entries, or else brings the session's copy up to date.
    Read(Option<LedgerScope>),
    Create(NewCursor),
    Advance {
        name: String,
        through: Version,
        /// The caller's last position of the cursor, if no other consumer may advance it.
        from: Option<Version>,
    },
    Drop {
        name: String,
    },
    Policy(Policy),
    Trim {
        through: Version,
    },
    /// Like `Policy` and `Trim`, but also allowed on internal streams and tables.
    ManagedPolicy(Policy),
    ManagedTrim {
        through: Version,
    },
    /// With the version beyond which cursors alone must not trim.
    Enforce(Clock, Version),
    Tidy,
}

/// How enforcement tells the age of data and leases.
#[derive(Clone, Debug)]
pub(in crate::session) enum Clock {
    /// This client's wall clock against commit times.
    Wall { served_since: WallTime },
    /// Measured ages of versions.
    Measured { ages: Arc<VersionAges>, served_for: Duration },
}

/// The progress of a retention call.
#[derive(Clone, Debug)]
pub(in crate::session) struct RetentionWork {
    pub(super) stream: StreamId,
    pub(super) want: Want,
    /// The ledger must be followed through this version before the call decides.
    pub(in crate::session) read_version: Option<Version>,
    /// The follower's `begun` when the read version was requested.
    pub(super) asked_under: u64,
    /// A node's response for that version.
    pub(in crate::session) excerpt: Option<Box<LedgerExcerpt>>,
    /// For each limit of the policy in turn, the last version that it releases.
    pub(in crate::session) located: Vec<Version>,
    /// The policy that `located` belongs to.
    pub(super) located_for: Policy,
    pub(super) attempts: u32,
    /// Whether this call has rewritten entries.
    pub(super) has_written: bool,
    /// The step that follows once the change is committed.
    pub(super) outcome: Option<Outcome>,
}

/// What follows the commit.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Cursor(Cursor),
    Done,
    /// After the commit, trim through this floor.
    Trim(Version),
    Enforced(Enforced),
    /// Entries were rewritten, so read the ledger again.
    Again,
}

impl RetentionWork {
    /// The entries that the call decides on; `None` if it needs the whole ledger.
    pub(super) fn scope(&self) -> Option<LedgerScope> {
        let own = LedgerScope::streams([self.stream]);
        match &self.want {
            Want::List | Want::Enforce(..) | Want::Tidy => None,
            Want::Read(scope) => scope.clone(),
            Want::Drop { name } => Some(own.with_consumer(name, ConsumerCursors::Sample)),
            _ => Some(own),
        }
    }
}

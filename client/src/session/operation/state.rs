//! The state of one multi-step operation.

use std::collections::BTreeMap;
use std::sync::Arc;

use common::message::{Place, StreamState};
use common::{Backoff, Cx, Endpoint, NodeId, StreamId, Time, Version};

use crate::session::catalog::state::CatalogWork;
use crate::session::ids::{CallId, Key};
use crate::session::request::state::Ask;
use crate::session::results::{Enforced, TrimState};
use crate::session::retention::state::RetentionWork;

/// A call in several steps.
#[derive(Clone, Debug)]
pub(in crate::session) struct Operation {
    pub(in crate::session) call: CallId,
    pub(in crate::session) work: Work,
    pub(in crate::session) deadline: Time,
    pub(in crate::session) backoff: Backoff,
    /// Whether a request or a commit of this operation is outstanding.
    pub(in crate::session) is_asking: bool,
    /// Its last request.
    pub(super) request: Option<Key>,
    /// Whether a commit of this operation is outstanding.
    pub(in crate::session) is_committing: bool,
    /// Replies of replicas that could not read their index.
    pub(in crate::session) damage_count: u32,
}

#[derive(Clone, Debug)]
pub(in crate::session) enum Work {
    Trim(TrimWork),
    Locate {
        stream: StreamId,
        place: Place,
    },
    Retention(Box<RetentionWork>),
    Describe {
        streams: Vec<StreamId>,
        known: BTreeMap<StreamId, StreamState>,
        wait: VersionWait,
        /// Which of each stream's replicas to ask; without it, as few log servers as possible.
        replica: Option<usize>,
    },
    Catalog(CatalogWork),
}

/// A log server describes what it knows to be committed, which can lag an acknowledgement.
#[derive(Clone, Debug)]
pub(in crate::session) struct VersionWait {
    pub(super) version: Version,
    pub(super) asked: Option<Endpoint>,
    /// The log server that has just reported `version`.
    pub(super) reached: Option<Endpoint>,
}

impl VersionWait {
    /// A pull of no streams, unless `at` is ready to describe.
    pub(super) fn request(&mut self, cx: &Cx<'_>, at: Endpoint) -> Option<Ask> {
        self.asked = Some(at);
        (self.version > Version::ZERO && self.reached.take() != Some(at)).then(|| Ask::Pull {
            at,
            streams: Vec::new(),
            // A read version may be uncommitted, and a pull that times out reports `after` as progress (I11).
            after: Version::ZERO,
            bytes_max: 1,
            wait_ms: cx.knobs.retransmit_ms,
            want: self.version,
            filter: Arc::default(),
        })
    }
}

/// A trim on its way to the log servers that hold the stream.
#[derive(Clone, Debug)]
pub(in crate::session) struct TrimWork {
    pub(super) stream: StreamId,
    /// At most a committed floor (I13). For the retention ledger, a version through which no record is
    /// needed.
    pub(super) through: Version,
    pub(super) done: BTreeMap<NodeId, TrimState>,
    pub(super) at: NodeId,
    /// The result to return instead of the trim state, if retention enforcement started the trim.
    pub(super) enforced: Option<Enforced>,
}

impl TrimWork {
    pub(in crate::session) const fn new(
        stream: StreamId,
        through: Version,
        enforced: Option<Enforced>,
    ) -> Self {
        Self { stream, through, done: BTreeMap::new(), at: NodeId::ZERO, enforced }
    }
}

impl Operation {
    pub(in crate::session) fn new(call: CallId, work: Work, deadline: Time) -> Self {
        let backoff = Backoff::default();
        Self {
            call,
            work,
            deadline,
            backoff,
            is_asking: false,
            request: None,
            is_committing: false,
            damage_count: 0,
        }
    }
}

impl Work {
    pub(in crate::session) fn describe(
        streams: Vec<StreamId>,
        version: Version,
        replica: Option<usize>,
    ) -> Self {
        let wait = VersionWait { version, asked: None, reached: None };
        Self::Describe { streams, known: BTreeMap::new(), wait, replica }
    }
}

//! The state of one request.

use core::time::Duration;
use std::sync::Arc;

use common::configuration::Reconfiguration;
use common::joined::NodeCard;
use common::membership::MemberChange;
use common::message::{
    ChangeMember, Configure, Describe, FindChanges, FindCluster, FindId, Join, Locate, Message,
    Place, Pull, ReadCatalog, ReadLedger, ReadRows, ReadVersionRequest, Reserve, Status, Trim,
};
use common::{
    Backoff, Cx, Endpoint, Filter, IdempotencyId, NodeId, Refusal, RequestId, StreamId, Time,
    Version,
};

use crate::session::ids::Owner;
use crate::session::timeout::{PATIENCE_DOUBLINGS_MAX, patience_ms};

/// Longer than a node holds a read of rows, so that a large response is rarely requested twice.
const ROWS_WAIT_MS: u64 = 2000;

/// The content of a request.
#[derive(Clone, Debug)]
pub(in crate::session) enum Ask {
    ReadVersion,
    Cluster,
    Status,
    /// Sent to the leader.
    Join(Box<NodeCard>),
    /// Sent to the leader.
    ChangeMember {
        node: NodeId,
        change: MemberChange,
    },
    /// Sent to the leader.
    Configure(Box<Reconfiguration>),
    /// Sent to a node that serves the table.
    Rows(Box<ReadRows>),
    /// Sent to any node that serves lookups.
    Catalog(Box<ReadCatalog>),
    Ledger(Box<ReadLedger>),
    /// Sent to any replica of the id stream.
    FindId {
        id: IdempotencyId,
        at_least: Version,
    },
    Trim {
        at: Endpoint,
        stream: StreamId,
        through: Version,
    },
    Describe {
        at: Endpoint,
        streams: Vec<StreamId>,
    },
    Locate {
        at: Endpoint,
        stream: StreamId,
        place: Place,
    },
    Pull {
        at: Endpoint,
        streams: Vec<StreamId>,
        after: Version,
        bytes_max: u64,
        wait_ms: u64,
        want: Version,
        filter: Arc<Filter>,
    },
    Changes {
        at: Endpoint,
        find: Box<FindChanges>,
    },
    Reserve {
        at: Endpoint,
        reserve: Box<Reserve>,
    },
}

impl Ask {
    pub(super) const fn fixed_target(&self) -> Option<Endpoint> {
        match self {
            Self::Trim { at, .. }
            | Self::Describe { at, .. }
            | Self::Locate { at, .. }
            | Self::Changes { at, .. }
            | Self::Reserve { at, .. }
            | Self::Pull { at, .. } => Some(*at),
            _ => None,
        }
    }

    pub(super) const fn is_for_leader(&self) -> bool {
        matches!(self, Self::ChangeMember { .. } | Self::Configure(_) | Self::Join(_))
    }

    /// Whether any node can serve it.
    pub(super) const fn is_lookup(&self) -> bool {
        matches!(self, Self::Catalog(_) | Self::Ledger(_))
    }

    /// How long the request allows the receiver to hold it.
    const fn wait_ms(&self) -> u64 {
        match self {
            Self::Pull { wait_ms, .. } => *wait_ms,
            Self::Changes { find, .. } => find.wait_ms as u64,
            Self::Rows(..) => ROWS_WAIT_MS,
            _ => 0,
        }
    }

    pub(super) fn message(&self, request: RequestId) -> Message {
        let clamp = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        match self {
            Self::ReadVersion => ReadVersionRequest { request }.into(),
            Self::Cluster => FindCluster { request }.into(),
            Self::Status => Status { request }.into(),
            Self::Rows(read) => {
                let mut read = read.clone();
                read.request = request;
                Message::ReadRows(read)
            }
            Self::Catalog(read) => ReadCatalog { request, ..(**read).clone() }.into(),
            Self::Ledger(read) => ReadLedger { request, ..(**read).clone() }.into(),
            Self::Changes { find, .. } => FindChanges { request, ..(**find).clone() }.into(),
            Self::Reserve { reserve, .. } => Reserve { request, ..(**reserve).clone() }.into(),
            Self::Join(card) => Join { request, card: (**card).clone() }.into(),
            Self::Configure(wanted) => Configure { request, wanted: (**wanted).clone() }.into(),
            Self::ChangeMember { node, change } => {
                ChangeMember { request, node: *node, change: *change }.into()
            }
            Self::FindId { id, at_least } => {
                FindId { request, id: *id, at_least: *at_least }.into()
            }
            Self::Trim { stream, through, .. } => {
                Trim { request, stream: *stream, through: *through }.into()
            }
            Self::Locate { stream, place, .. } => {
                Locate { request, stream: *stream, place: *place }.into()
            }
            Self::Describe { streams, .. } => Describe { request, streams: streams.clone() }.into(),
            Self::Pull { streams, after, bytes_max, wait_ms, want, filter, .. } => Pull {
                request,
                streams: streams.clone(),
                after: *after,
                bytes_max: clamp(*bytes_max),
                wait_ms: clamp(*wait_ms),
                want: *want,
                filter: (**filter).clone(),
            }
            .into(),
        }
    }
}

/// The outcome of a request.
#[derive(Clone, Debug)]
pub(in crate::session) enum Reply {
    Message(Message),
    Refused(Refusal),
    /// The target log server is disconnected, or cannot serve now.
    Lost,
    /// The target log server did not respond in time.
    Late,
}

/// An outstanding request.
#[derive(Clone, Debug)]
pub(in crate::session) struct Request {
    pub(super) owner: Owner,
    pub(in crate::session) ask: Ask,
    pub(super) number: RequestId,
    pub(super) target: Option<Endpoint>,
    pub(super) first_sent: Time,
    pub(super) wait: Duration,
    pub(super) backoff: Backoff,
    /// Which of the possible targets is next.
    pub(super) rotation: usize,
    /// Replies of log servers that could not read some idempotency ids.
    pub(super) damage_count: u32,
    /// The nodes that cannot serve a read of rows, and why. They are not asked again.
    pub(super) refusals: Vec<(NodeId, Refusal)>,
    /// How many times a target did not respond in time.
    pub(super) timeouts: u32,
    /// How many times a new epoch has moved the deadline.
    pub(super) extension_count: u32,
    /// Whether a large response has been announced. Then it arrives, a refusal arrives, or the connection
    /// ends. A retransmission would only make a slow link slower.
    pub(super) is_announced: bool,
    pub(super) deadline: Option<Time>,
}

impl Request {
    /// The next of `servers` that has not refused. A retransmission keeps its target, so that a refusal is
    /// known to come from it.
    pub(super) fn pick_server(&self, servers: &[Endpoint]) -> Option<Endpoint> {
        let (before, after) = servers.split_at(self.rotation % servers.len().max(1));
        let mut servers = self.target.iter().chain(after).chain(before).copied();
        servers.find(|server| self.refusals.iter().all(|(node, _)| *node != server.node))
    }

    /// The timeout for one target, including the time that it may hold the request.
    pub(super) fn patience(&self, cx: &Cx<'_>) -> Duration {
        let timeouts = if self.is_announced { PATIENCE_DOUBLINGS_MAX } else { self.timeouts };
        Duration::from_millis(patience_ms(cx, timeouts) + self.ask.wait_ms())
    }

    pub(super) const fn renew_patience(&mut self, cx: &Cx<'_>) {
        self.first_sent = cx.now;
        self.wait = Duration::from_millis(cx.knobs.retransmit_ms);
    }

    /// The time of the next retransmission or timeout.
    pub(super) fn wake(&self, cx: &Cx<'_>) -> Time {
        let wake = if self.is_announced {
            self.first_sent.plus(self.patience(cx))
        } else {
            cx.now.plus(self.wait + Duration::from_millis(self.ask.wait_ms()))
        };
        self.deadline.map_or(wake, |deadline| wake.min(deadline))
    }
}

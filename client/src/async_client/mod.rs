//! The async client: a handle for applications, and one task (the *driver*) that runs the session.
//!
//! ```text
//!  Client, Lane, Pull ..           driver task (one for all clones of a client)
//!   call --SessionHandle's queue--> [ take all there is -> session -> frames, one try_send each ]
//!    ^                                ^    ^                          |
//!    '-------- oneshot ---------------'    '-- transport events, timer'
//! ```
//!
//! Every call is a job of a [`SessionHandle`], and jobs run in the order in which they were queued. A
//! [`Client`] adds two things: its callers wait while too many calls are queued, and closing waits for them.
//!
//! A call costs a channel send and a oneshot, never a task. The driver takes queued calls in batches, so that
//! the requests of many callers leave in one packet.
//!
//! Dropping a future [gives up](Session::give_up) its call. A commit that was already sent may still succeed.
#![expect(
    clippy::disallowed_types,
    reason = "the shell of the client: clocks, sockets and tasks are its trade"
)]

mod deletion;
mod driver;
mod links;
mod live_view;
mod pull;
pub(crate) mod ready;
mod released;
mod retention;
#[cfg(test)]
mod tests;

use core::future::Future;
use core::ops::{Deref, DerefMut};
use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::path::PathBuf;
use std::sync::Arc;

use common::configuration::Reconfiguration;
use common::joined::NodeCard;
use common::membership::MemberChange;
use common::message::{ClusterView, NodeAddress, StreamState};
use common::transport::tls::ClientTls;
use common::transport::{self, BindError};
use common::{Code, Cx, Knobs, NodeId, StreamId, Version};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::handle::{
    OnClose, PendingCall, SessionHandle, closed, closed_while_waiting, expect_response,
    unexpected_response,
};
use crate::session::{CallId, Committed, LaneId, PullFrom, Response, Session};
use crate::snapshot::{self, Compaction, Snapshot};
use crate::{Error, Transaction};
pub use live_view::LiveView;
pub use pull::Pull;
pub use retention::Tidied;

/// The most calls of a client that wait for the driver. Further callers wait for a slot.
const QUEUED_CALLS_MAX: usize = 4096;
/// Nodes compact tables at any time. Each attempt reads the whole input, so a few outlast such a compaction.
const COMPACTION_ATTEMPTS_MAX: u32 = 16;

/// How to reach a cluster.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// The CA to trust, and the client's own certificate.
    pub tls: ClientTls,
    /// Limits and intervals of the session.
    pub knobs: Knobs,
    /// Limits and intervals of the transport.
    pub quic: transport::Options,
    /// How long [`Client::connect`] waits for the first node.
    pub connect_timeout: Duration,
    /// Whether to also connect to the nodes that the cluster's views list.
    pub discover: bool,
    /// Nodes that are known already, with the names in their certificates.
    pub known: Vec<NodeAddress>,
}

impl ConnectOptions {
    /// Trusts servers with a certificate of this CA, a PEM file.
    #[must_use]
    pub fn new(ca: impl Into<PathBuf>) -> Self {
        let tls = ClientTls { ca: ca.into(), identity: None, server_name: None, is_pinned: false };
        Self {
            tls,
            knobs: Knobs::default(),
            quic: transport::Options::default(),
            connect_timeout: Duration::from_secs(10),
            discover: true,
            known: Vec::new(),
        }
    }
}

/// The reason why connecting failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The certificates cannot be loaded, or the socket cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// No node has responded in time.
    #[error("cannot reach any node: {0}")]
    Unreachable(String),
}

/// A cluster, as an application sees it. Cheap to clone; the last clone's drop ends the connections.
#[derive(Clone, Debug)]
pub struct Client {
    handle: SessionHandle,
    shared: Arc<Shared>,
}

/// What the clones of a client and their queued calls share.
#[derive(Debug)]
struct Shared {
    /// One permit for each free slot in the queue. Closed once the client is closing.
    slots: Semaphore,
    /// A message tells the driver to close, and so does the drop of this sender.
    close: mpsc::Sender<()>,
}

impl Client {
    /// Connects to a cluster through any of its nodes' addresses (`host:port`), and discovers the other nodes
    /// from the first that responds. Give several addresses, in case one node is down. Needs a running tokio
    /// runtime, on which it spawns the driver.
    ///
    /// Connections use TCP, or QUIC where that fails. The prefix `tcp://` or `quic://` allows only one of
    /// them; that of the first address also applies to the discovered nodes.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect<A: Into<String>>(
        addresses: impl IntoIterator<Item = A>,
        options: ConnectOptions,
    ) -> Result<Self, ConnectError> {
        let addresses: Vec<String> = addresses.into_iter().map(Into::into).collect();
        let (first, connected) = oneshot::channel();
        let (endpoint, events) =
            transport::QuicEndpoint::client(&options.tls, options.quic.clone())?;
        let (handle, jobs) = SessionHandle::new();
        let (client, close_request) = Self::on_session(handle);
        let inputs = driver::Inputs { jobs, events, close_request };
        driver::spawn(endpoint, inputs, addresses, options, first);
        match connected.await {
            Ok(Ok(())) => Ok(client),
            Ok(Err(why)) => Err(ConnectError::Unreachable(why)),
            Err(_) => Err(ConnectError::Unreachable(
                "the client's background task has stopped".to_owned(),
            )),
        }
    }

    /// A handle on this client's session, for code that also runs in the simulator.
    #[must_use]
    pub const fn handle(&self) -> &SessionHandle {
        &self.handle
    }

    /// Begins a transaction.
    pub fn transaction(&self) -> PendingTransaction {
        PendingTransaction { client: self.clone(), transaction: Transaction::new() }
    }

    /// Commits a transaction: durable everywhere, or not at all.
    ///
    /// # Errors
    /// The transaction has not committed, unless the error is [`Error::Unknown`].
    pub async fn commit(&self, transaction: Transaction) -> Result<Committed, Error> {
        self.submit(transaction).await.await
    }

    /// Submits a transaction, and returns a future for its verdict. Waits only while the driver's queue is
    /// full.
    pub async fn submit(&self, transaction: Transaction) -> CommitFuture {
        let verdict = self.start(|session, cx, call| session.commit(cx, call, transaction)).await;
        CommitFuture { verdict }
    }

    /// Wraps a session that the caller drives. The receiver gets requests to close; dropping it closes.
    #[doc(hidden)]
    pub fn on_session(handle: SessionHandle) -> (Self, mpsc::Receiver<()>) {
        let (close, close_request) = mpsc::channel(1);
        let shared = Arc::new(Shared { slots: Semaphore::new(QUEUED_CALLS_MAX), close });
        (Self { handle, shared }, close_request)
    }

    async fn call(
        &self,
        call: impl FnOnce(&mut Session, &mut Cx<'_>, CallId) + Send + 'static,
    ) -> Result<Response, Error> {
        self.start(call).await.ok_or_else(closed)?.await.ok_or_else(closed)?
    }

    /// Queues a call once there is a slot. Returns `None` if the client is closed.
    async fn start(
        &self,
        start: impl FnOnce(&mut Session, &mut Cx<'_>, CallId) + Send + 'static,
    ) -> Option<PendingCall> {
        tokio::select! {
            biased;
            slot = self.shared.slots.acquire(), if !self.shared.close.is_closed() => slot.ok()?.forget(),
            // The driver also stops with its runtime, and then frees no more slots.
            () = self.shared.close.closed() => return None,
        }
        // The job holds `shared`, so that it runs even if the last client is dropped first.
        let shared = Arc::clone(&self.shared);
        Some(self.handle.start(OnClose::Wait, move |session, cx, call| {
            shared.slots.add_permits(1);
            start(session, cx, call);
        }))
    }

    fn check_open(&self) -> Result<(), Error> {
        if self.shared.slots.is_closed() { Err(closed()) } else { Ok(()) }
    }

    /// Returns a read version, which includes every commit acknowledged before this call.
    ///
    /// # Errors
    /// When no proxy responds in time.
    pub async fn read_version(&self) -> Result<Version, Error> {
        expect_response!(self.call(Session::read_version_shared).await?, Response::ReadVersion)
    }

    /// Pulls all versions above `after` (exclusive) of some streams.
    ///
    /// # Errors
    /// When there are too many streams or pulls, or none.
    pub async fn pull(
        &self,
        streams: impl IntoIterator<Item = StreamId>,
        after: Version,
    ) -> Result<Pull, Error> {
        self.pull_from(PullFrom::after(streams.into_iter().collect(), after)).await
    }

    /// Pulls with expected offsets, or through a [`Filter`](common::Filter). Every pull of a client
    /// ends [when a stream is deleted](PullFrom::until_deleted), and refuses a start that a restore has
    /// taken back. A start above the latest version waits for the log to reach it.
    ///
    /// # Errors
    /// As [`Client::pull`].
    pub async fn pull_from(&self, from: PullFrom) -> Result<Pull, Error> {
        self.check_open()?;
        Ok(Pull::new(self.clone(), self.handle.reader(from.until_deleted()).await?))
    }

    /// A view of some streams that follows the log from its beginning, or from their snapshots.
    ///
    /// # Errors
    /// As [`Client::pull`].
    pub async fn live_view(
        &self,
        streams: impl IntoIterator<Item = StreamId>,
    ) -> Result<LiveView, Error> {
        LiveView::open(self, streams.into_iter().collect()).await
    }

    /// Writes a [snapshot] with each key's last record, and trims the stream as far as its cursors allow.
    /// Returns `None` for an empty stream.
    ///
    /// # Errors
    /// As [`snapshot::compact`]. If another compaction or a trim interferes, it first tries again.
    pub async fn compact_stream(&self, stream: StreamId) -> Result<Option<Snapshot>, Error> {
        // A fixed version lets a retry accept another compaction's snapshot.
        let settings = Compaction { through: self.read_version().await?, ..Compaction::default() };
        let mut attempts_left = COMPACTION_ATTEMPTS_MAX;
        loop {
            attempts_left -= 1;
            match snapshot::compact(&self.handle, stream, &settings).await {
                Err(error)
                    if matches!(error.code(), Code::Conflict | Code::Trimmed)
                        && attempts_left > 0 => {}
                result => return result,
            }
        }
    }

    /// Like [`Client::describe_streams`], but includes at least every commit through `version`.
    ///
    /// # Errors
    /// [`Code::TimedOut`].
    pub async fn describe_at(
        &self,
        streams: impl IntoIterator<Item = StreamId>,
        version: Version,
    ) -> Result<Vec<StreamState>, Error> {
        self.handle.describe_at(streams.into_iter().collect(), version).await
    }

    /// Creates a stream.
    ///
    /// # Errors
    /// [`Code::StreamExists`], [`Code::BadName`].
    pub async fn create_stream(&self, name: &str) -> Result<StreamId, Error> {
        let name = name.to_owned();
        let response =
            self.call(move |session, cx, call| session.create_stream(cx, call, &name)).await?;
        expect_response!(response, Response::Created)
    }

    /// All streams, by name.
    ///
    /// # Errors
    /// When the catalog can't be read in time.
    pub async fn list_streams(&self) -> Result<Vec<(String, StreamId)>, Error> {
        expect_response!(self.call(Session::list_streams).await?, Response::Streams)
    }

    /// The stream of a name, if there is one.
    ///
    /// # Errors
    /// When the catalog can't be read in time.
    pub async fn find_stream(&self, name: &str) -> Result<Option<StreamId>, Error> {
        let name = name.to_owned();
        let response =
            self.call(move |session, cx, call| session.resolve_stream(cx, call, &name)).await?;
        expect_response!(response, Response::Resolved)
    }

    /// The states of these streams, in the requested order.
    ///
    /// # Errors
    /// When the log servers that hold them don't respond in time.
    pub async fn describe_streams(
        &self,
        streams: impl IntoIterator<Item = StreamId>,
    ) -> Result<Vec<StreamState>, Error> {
        let streams = streams.into_iter().collect();
        let response =
            self.call(move |session, cx, call| session.describe(cx, call, streams)).await?;
        expect_response!(response, Response::Described)
    }

    /// Opens an ordered lane.
    ///
    /// # Errors
    /// When there are too many.
    pub async fn ordered_lane(&self) -> Result<Lane, Error> {
        self.check_open()?;
        // The job builds the `Lane`, whose drop closes it even if this future is dropped.
        let client = self.clone();
        self.handle.with(|session, _| Ok(Lane { client, lane: session.open_lane()? })).await?
    }

    /// A view of the cluster: its epoch, proxies and log servers.
    ///
    /// # Errors
    /// When no node responds in time.
    pub async fn cluster(&self) -> Result<ClusterView, Error> {
        expect_response!(self.call(Session::find_cluster).await?, Response::Cluster)
    }

    /// A node's report: one JSON object.
    ///
    /// # Errors
    /// When no node responds in time.
    pub async fn status(&self) -> Result<String, Error> {
        expect_response!(self.call(Session::status).await?, Response::Status)
    }

    /// Drains, restores or removes a node. Repeating a recorded change has no further effect.
    ///
    /// # Errors
    /// [`Code::UnknownNode`], [`Code::NodeNeeded`] and [`Code::NodeRemoved`] when it is refused;
    /// [`Code::TimedOut`] when no leader has responded in time.
    pub async fn change_member(&self, node: NodeId, change: MemberChange) -> Result<(), Error> {
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call| {
            session.change_member(cx, call, node, change);
        };
        match self.call(call).await? {
            Response::MemberChanged => Ok(()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Changes log servers, replication or the number of roles. Returns once the request is recorded; data
    /// moves afterwards. Repeating a request has no further effect.
    ///
    /// # Errors
    /// [`Code::InvalidConfiguration`], [`Code::UnknownNode`] or [`Code::NodeNeeded`] when it is refused;
    /// [`Code::TimedOut`] when no leader has responded in time.
    pub async fn configure(&self, wanted: Reconfiguration) -> Result<(), Error> {
        match self.call(move |session, cx, call| session.configure(cx, call, wanted)).await? {
            Response::MemberChanged => Ok(()),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Requests a node id in the cluster. A repeat with the same directory returns the same id.
    ///
    /// # Errors
    /// [`Code::NotVouched`] when the connection's certificate is not the card's,
    /// [`Code::NodeRemoved`] when the node was removed,
    /// [`Code::TimedOut`] when no leader has responded in time.
    pub async fn join(&self, card: NodeCard) -> Result<NodeId, Error> {
        expect_response!(
            self.call(move |session, cx, call| session.join(cx, call, card)).await?,
            Response::Joined
        )
    }

    /// Closes the connections after the open calls have completed, and waits for that. It does not wait for
    /// pulls, or for calls made through a session handle.
    pub async fn close(self) {
        self.shared.slots.close();
        // As a job, the request follows the calls that are already queued.
        let close = self.shared.close.clone();
        self.handle.notify(move |_, _| {
            let _already_requested = close.try_send(());
        });
        self.shared.close.closed().await;
    }
}

/// A [`Transaction`] together with the client that will commit it.
#[derive(Debug)]
#[must_use]
pub struct PendingTransaction {
    client: Client,
    transaction: Transaction,
}

impl PendingTransaction {
    /// Commits it; see [`Client::commit`].
    ///
    /// # Errors
    /// The transaction has not committed, unless the error is [`Error::Unknown`].
    pub async fn commit(self) -> Result<Committed, Error> {
        self.client.commit(self.transaction).await
    }
}

impl Deref for PendingTransaction {
    type Target = Transaction;

    fn deref(&self) -> &Transaction {
        &self.transaction
    }
}

impl DerefMut for PendingTransaction {
    fn deref_mut(&mut self) -> &mut Transaction {
        &mut self.transaction
    }
}

/// The verdict of a transaction that has been submitted.
///
/// Dropping it after a poll gives up: the transaction is not sent any more. If it is dropped without a poll,
/// the transaction is sent, but not retried.
#[derive(Debug)]
#[must_use = "the verdict is lost with the future"]
pub struct CommitFuture {
    /// `None` if the client was closed before the transaction was queued.
    verdict: Option<PendingCall>,
}

impl Future for CommitFuture {
    type Output = Result<Committed, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(verdict) = &mut self.verdict else { return Poll::Ready(Err(closed())) };
        Pin::new(verdict).poll(cx).map(|answered| match answered {
            Some(response) => expect_response!(response?, Response::Committed),
            None => Err(closed_while_waiting()),
        })
    }
}

/// An ordered lane: commits are decided in the order of their [`Lane::submit`]. After one fails, all later
/// ones fail with [`Code::LaneBroken`], and the caller needs a new lane.
#[derive(Debug)]
pub struct Lane {
    client: Client,
    lane: LaneId,
}

impl Lane {
    /// Submits a transaction after the earlier ones, without waiting for their verdicts.
    pub async fn submit(&mut self, transaction: Transaction) -> CommitFuture {
        let lane = self.lane;
        let commit = self
            .client
            .start(move |session, cx, call| session.commit_ordered(cx, call, lane, transaction));
        CommitFuture { verdict: commit.await }
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        let lane = self.lane;
        self.client.handle.notify(move |session, _| session.close_lane(lane));
    }
}

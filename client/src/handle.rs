//! Async calls on a [`Session`] that need no particular runtime.
//!
//! ```text
//! SessionHandle --Job--> the session's shell (the async client, or the simulator) --Responder--> caller
//! ```
//!
//! Code written against a handle runs unchanged in the simulator. The queue holds one job for each waiting
//! caller and each dropped [`Reader`]; the session applies its own limits. Dropping a future
//! [gives up](Session::give_up) its call. Every method can fail as the [`Session`] call of the same name
//! does.

pub(crate) mod group;
pub(crate) mod ledger;

use core::pin::Pin;
use core::task::{Context, Poll};
use std::collections::BTreeMap;

use common::catalog::{Catalog, Kind};
use common::internal::ReservationId;
use common::internal::{Feature, FeatureLevel, NewStream, Selector};
use common::message::{Place, ReadRows, Reserve, Rows, StreamState};
use common::packed::Compression;
use common::{Code, Cx, Offset, Ranges, Refusal, RequestId, StreamId, Version};
use futures_channel::{mpsc, oneshot};

use crate::session::caller::Caller;
use crate::session::catalog::state::Precondition;
use crate::session::{CallId, PullerId, Response, Session};
use crate::{Committed, Error, PullFrom, Pulled, RecordRun, Transaction};

/// An attempt to open, create or change a stream can lose to another client's change of the catalog.
const CATALOG_ATTEMPTS_MAX: u32 = 32;

macro_rules! expect_response {
    ($response:expr, $variant:path) => {
        match $response {
            $variant(value) => Ok(value),
            other => Err($crate::handle::unexpected_response(&other)),
        }
    };
}
pub(crate) use expect_response;

/// Sends calls to a session. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SessionHandle(mpsc::UnboundedSender<Job>);

/// The shell's end of a [`SessionHandle`].
pub type Jobs = mpsc::UnboundedReceiver<Job>;

/// Work for a session.
pub struct Job(Box<Work>);

type Work = dyn FnOnce(&mut Session, &mut Cx<'_>, CallId) -> Option<Responder> + Send;

/// Receives the result of a call.
#[derive(Debug)]
pub struct Responder {
    caller: Caller,
    #[cfg_attr(not(feature = "face"), expect(dead_code, reason = "only the async client closes"))]
    on_close: OnClose,
}

/// What a closing client does about an open call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnClose {
    #[cfg_attr(not(feature = "face"), expect(dead_code, reason = "only the async client closes"))]
    Wait,
    Abandon,
}

/// The result of a started call, or `None` if the shell stops first.
#[derive(Debug)]
pub(crate) struct PendingCall(Caller);

/// An open puller, closed on drop.
#[derive(Debug)]
pub struct Reader {
    handle: SessionHandle,
    puller: PullerId,
    /// The pull that a dropped future has left waiting.
    pending: Option<PendingCall>,
    /// The pending pull completes once the watermark reaches this version.
    want: Version,
}

impl SessionHandle {
    /// A handle, and the jobs that its shell must run in order.
    #[must_use]
    pub fn new() -> (Self, Jobs) {
        let (sender, jobs) = mpsc::unbounded();
        (Self(sender), jobs)
    }

    /// Starts any call of the session, and waits for its result.
    #[doc(hidden)]
    pub async fn request(
        &self,
        start: impl FnOnce(&mut Session, &mut Cx<'_>, CallId) + Send + 'static,
    ) -> Result<Response, Error> {
        self.start(OnClose::Abandon, start).await.ok_or_else(closed_while_waiting)?
    }

    /// Runs `access` on the session.
    pub async fn with<T: Send + 'static>(
        &self,
        access: impl FnOnce(&mut Session, &mut Cx<'_>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = oneshot::channel();
        self.notify(move |session, cx| {
            let _cancelled = sender.send(access(session, cx));
        });
        result.await.map_err(|_| closed())
    }

    /// See [`Session::commit`].
    pub async fn commit(&self, transaction: Transaction) -> Result<Committed, Error> {
        let response =
            self.request(|session, cx, call| session.commit(cx, call, transaction)).await?;
        expect_response!(response, Response::Committed)
    }

    /// Reserves ranges at every proxy, so that their other writers wait. Returns whether any has taken them.
    #[doc(hidden)]
    pub async fn reserve(
        &self,
        id: ReservationId,
        ranges: &Ranges,
        duration_ms: u32,
    ) -> Result<bool, Error> {
        let proxies = self.with(|session, _| session.reserving_proxies()).await?;
        for &at in &proxies {
            let reserve =
                Reserve { request: RequestId::ZERO, id, duration_ms, ranges: ranges.clone() };
            self.request(move |session, cx, call| session.reserve(cx, call, at, reserve)).await?;
        }
        Ok(!proxies.is_empty())
    }

    /// Ends a reservation of any client within so many milliseconds. It does not wait.
    #[doc(hidden)]
    pub fn end_reservation(&self, id: ReservationId, within_ms: u32) {
        self.notify(move |session, cx| session.end_reservation(cx, id, within_ms));
    }

    /// See [`Session::read_version_shared`].
    pub async fn read_version(&self) -> Result<Version, Error> {
        expect_response!(self.request(Session::read_version_shared).await?, Response::ReadVersion)
    }

    /// See [`Session::describe_at`].
    pub async fn describe_at(
        &self,
        streams: Vec<StreamId>,
        version: Version,
    ) -> Result<Vec<StreamState>, Error> {
        let response =
            self.request(move |session, cx, call| session.describe_at(cx, call, streams, version));
        expect_response!(response.await?, Response::Described)
    }

    /// Like [`SessionHandle::describe_at`], but asks this replica of each stream, modulo their number.
    /// Replicas differ in a trim until its request has reached all of them.
    pub async fn describe_replica(
        &self,
        streams: Vec<StreamId>,
        version: Version,
        replica: usize,
    ) -> Result<Vec<StreamState>, Error> {
        let response = self.request(move |session, cx, call| {
            session.describe_replica(cx, call, streams, version, Some(replica))
        });
        expect_response!(response.await?, Response::Described)
    }

    /// See [`Session::find_place`].
    pub async fn locate(&self, stream: StreamId, place: Place) -> Result<(Version, Offset), Error> {
        match self
            .request(move |session, cx, call| session.find_place(cx, call, stream, place))
            .await?
        {
            Response::Located { through, next_offset } => Ok((through, next_offset)),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Reads rows from a node that serves the table. Fails with [`Code::TooOld`] if it no longer has that
    /// version, and with [`Code::TimedOut`] while it loads the table.
    pub async fn read_rows(&self, read: ReadRows) -> Result<Rows, Error> {
        let response = self.request(|session, cx, call| session.read_rows(cx, call, read));
        expect_response!(response.await?, Response::Rows)
    }

    /// See [`Session::resolve_stream`].
    pub async fn find_stream(&self, name: String) -> Result<Option<StreamId>, Error> {
        let response =
            self.request(move |session, cx, call| session.resolve_stream(cx, call, &name));
        expect_response!(response.await?, Response::Resolved)
    }

    /// A catalog that has every change of the selected streams that was acknowledged before this call. It may
    /// lack any other stream.
    #[doc(hidden)]
    pub async fn look_up(&self, selectors: Vec<Selector>) -> Result<Catalog, Error> {
        Ok(self.look_up_with_version(selectors).await?.1)
    }

    /// Also returns the version through which the catalog has every change.
    #[doc(hidden)]
    pub async fn look_up_with_version(
        &self,
        selectors: Vec<Selector>,
    ) -> Result<(Version, Catalog), Error> {
        match self.request(|session, cx, call| session.look_up(cx, call, selectors)).await? {
            Response::Catalog(excerpt) => Ok((excerpt.through, excerpt.to_catalog())),
            _ => self.with(|session, _| session.catalog_with_version()).await,
        }
    }

    /// The versions that deleted these streams.
    #[doc(hidden)]
    pub async fn deletions(
        &self,
        streams: Vec<StreamId>,
    ) -> Result<BTreeMap<StreamId, Version>, Error> {
        if streams.is_empty() {
            return Ok(BTreeMap::new());
        }
        let selectors = streams.iter().copied().map(Selector::Deleted).collect();
        match self.request(|session, cx, call| session.look_up(cx, call, selectors)).await? {
            // A node has no exact version for a stream whose name it has forgotten.
            Response::Catalog(excerpt) if excerpt.streams.iter().any(|of| of.name.is_empty()) => {
                self.request(Session::replicate_catalog).await?;
            }
            Response::Catalog(excerpt) => {
                let deleted = excerpt.streams.iter().filter_map(|of| Some((of.id, of.deleted_at?)));
                return Ok(deleted.collect());
            }
            _ => {}
        }
        self.with(move |session, _| session.known_deletions(&streams)).await
    }

    /// Reads the catalog, with every change that was acknowledged before this call. The first call pulls all
    /// of it, and the session then keeps it in memory.
    pub async fn catalog<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Catalog) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.request(Session::replicate_catalog).await?;
        self.with(|session, _| read(session.known_catalog())).await
    }

    /// Fails unless the cluster's feature level has `feature`.
    #[doc(hidden)]
    pub async fn require(&self, feature: Feature) -> Result<(), Error> {
        Ok(self.feature_level().await?.require(feature)?)
    }

    /// The cluster's feature level.
    #[doc(hidden)]
    pub async fn feature_level(&self) -> Result<FeatureLevel, Error> {
        self.with(|session, _| session.feature_level()).await
    }

    /// Tells this cluster's log from those of others: the commit time of the catalog's first record, which a
    /// restore keeps. `None` until a stream is created.
    #[doc(hidden)]
    pub async fn log_id(&self) -> Result<Option<u64>, Error> {
        let from = PullFrom::after(vec![StreamId::CATALOG], Version::ZERO).bytes_max(1);
        let pulled = self.reader(from).await?.next(self.read_version().await?).await?;
        Ok(pulled.batches.first().map(|first| first.commit_time.0))
    }

    /// Fails with [`Code::UnknownStream`] if one of these streams has been deleted.
    pub async fn check_not_deleted(&self, streams: Vec<StreamId>) -> Result<(), Error> {
        let selectors = streams.iter().copied().map(Selector::Deleted).collect();
        let catalog = self.look_up(selectors).await?;
        let Some(stream) = streams.iter().find(|id| catalog.is_deleted(**id)) else {
            return Ok(());
        };
        Err(Error::new(Code::UnknownStream, format!("stream {stream} was deleted")))
    }

    /// Fails with [`Code::UnknownStream`] if a deleted stream had the name of one of these, and records after
    /// `after`, or was a table that was deleted after it. A reader that resumes there by name would miss the
    /// records, or keep the table's rows.
    pub async fn check_not_replaced(
        &self,
        streams: Vec<StreamId>,
        after: Version,
    ) -> Result<(), Error> {
        crate::reset::check_not_replaced(self, &streams, after).await
    }

    /// The stream of this name, if there is one; [`Code::WrongKind`] if it has another kind.
    pub async fn find_of_kind(&self, name: String, kind: Kind) -> Result<Option<StreamId>, Error> {
        let catalog = self.look_up(vec![Selector::Name(name.clone())]).await?;
        let stream = catalog.find(&name);
        match stream.and_then(|stream| catalog.kind(stream)) {
            Some(found) if found != kind => {
                Err(Error::new(Code::WrongKind, format!("{name:?} is {found}, not {kind}")))
            }
            _ => Ok(stream),
        }
    }

    /// See [`Session::create_stream_of_kind`].
    pub async fn create_of_kind(&self, name: String, kind: Kind) -> Result<StreamId, Error> {
        let response = self
            .request(move |session, cx, call| session.create_stream_of_kind(cx, call, &name, kind));
        expect_response!(response.await?, Response::Created)
    }

    /// Creates a stream together with its schema.
    #[doc(hidden)]
    pub async fn create_with_schema(&self, new: NewStream) -> Result<StreamId, Error> {
        self.require(Feature::Schemas).await?;
        let response =
            self.request(move |session, cx, call| session.create_new(cx, call, new, None));
        expect_response!(response.await?, Response::Created)
    }

    /// The stream of this name and kind, created if there is none.
    pub async fn ensure_of_kind(&self, name: String, kind: Kind) -> Result<StreamId, Error> {
        for _ in 0..CATALOG_ATTEMPTS_MAX {
            match self.create_of_kind(name.clone(), kind).await {
                Err(error) if error.code() == Code::StreamExists => {}
                created => return created,
            }
            if let Some(stream) = self.find_of_kind(name.clone(), kind).await? {
                return Ok(stream);
            }
        }
        let detail = format!("other clients keep creating and deleting stream {name:?}");
        Err(Error::new(Code::Conflict, detail))
    }

    /// The [internal](Kind::Internal) stream of this name, created if there is none.
    pub async fn ensure_internal(&self, name: String) -> Result<StreamId, Error> {
        self.ensure_of_kind(name, Kind::Internal).await
    }

    /// Like [`Self::ensure_internal`], but fails with a conflict unless the precondition holds at the commit.
    #[doc(hidden)]
    pub async fn ensure_internal_if(
        &self,
        name: String,
        precondition: Option<Precondition>,
    ) -> Result<(), Error> {
        let new = NewStream { name, kind: Kind::Internal, properties: None };
        let created =
            self.request(move |session, cx, call| session.create_new(cx, call, new, precondition));
        match created.await {
            Err(error) if error.code() != Code::StreamExists => Err(error),
            _ => Ok(()),
        }
    }

    /// Like [`Session::delete_streams`], but also for internal streams, by the component that owns them.
    pub async fn delete_internal(&self, streams: Vec<StreamId>) -> Result<(), Error> {
        self.request(move |session, cx, call| session.delete_managed(cx, call, streams))
            .await
            .map(drop)
    }

    /// Sets how the stream's later records are stored. Fails with [`Code::Unsupported`] while a node runs a
    /// release without this setting.
    pub async fn set_compression(
        &self,
        stream: StreamId,
        compression: Compression,
    ) -> Result<(), Error> {
        for _ in 1..CATALOG_ATTEMPTS_MAX {
            match self.try_set_compression(stream, compression).await {
                // A creation conflicts with changes of the streams that were created just before it.
                Err(error) if error.code() == Code::Conflict => {}
                result => return result,
            }
        }
        self.try_set_compression(stream, compression).await
    }

    async fn try_set_compression(
        &self,
        stream: StreamId,
        compression: Compression,
    ) -> Result<(), Error> {
        let version = self.read_version().await?;
        let change =
            self.look_up(vec![Selector::Id(stream)]).await?.compression_change(stream, compression);
        let unknown = || Error::new(Code::UnknownStream, format!("stream {stream} does not exist"));
        let record = change.ok_or_else(unknown)?.to_record();
        let mut transaction = Transaction::new();
        transaction.read_version(version).record(StreamId::CATALOG, &record);
        match self.commit(transaction).await {
            // An old proxy takes the record for a second creation.
            Err(error) if error.code() == Code::StreamExists => Err(Error::new(
                Code::Unsupported,
                "a proxy runs a release without compression: upgrade all nodes",
            )),
            committed => committed.map(drop),
        }
    }

    /// See [`Session::open_puller`].
    pub async fn reader(&self, from: PullFrom) -> Result<Reader, Error> {
        let handle = self.clone();
        self.with(|session, cx| {
            let puller = session.open_puller(cx, from)?;
            Ok(Reader { handle, puller, pending: None, want: Version::ZERO })
        })
        .await?
    }

    /// The stream's records in one committed version.
    pub async fn runs_at(
        &self,
        stream: StreamId,
        version: Version,
    ) -> Result<Vec<RecordRun>, Error> {
        let from = PullFrom::after(vec![stream], version.minus_saturating(1)).bytes_max(1);
        let pulled = self.reader(from).await?.next(version).await?;
        let batch = pulled.batches.first().filter(|batch| batch.version == version);
        Ok(batch.map(|batch| batch.runs().collect()).unwrap_or_default())
    }

    /// Queues a call, which is given up when its result is dropped.
    pub(crate) fn start(
        &self,
        on_close: OnClose,
        start: impl FnOnce(&mut Session, &mut Cx<'_>, CallId) + Send + 'static,
    ) -> PendingCall {
        self.queue(on_close, move |session, cx, call, caller| {
            session.set_caller(call, caller.clone());
            start(session, cx, call);
        })
    }

    fn queue(
        &self,
        on_close: OnClose,
        start: impl FnOnce(&mut Session, &mut Cx<'_>, CallId, &Caller) + Send + 'static,
    ) -> PendingCall {
        let caller = Caller::default();
        let responder = Responder { caller: caller.clone(), on_close };
        self.send(move |session, cx, call| {
            start(session, cx, call, &responder.caller);
            Some(responder)
        });
        PendingCall(caller)
    }

    /// Queues work that has no result.
    pub(crate) fn notify(&self, work: impl FnOnce(&mut Session, &mut Cx<'_>) + Send + 'static) {
        self.send(move |session, cx, _| {
            work(session, cx);
            None
        });
    }

    fn send(
        &self,
        work: impl FnOnce(&mut Session, &mut Cx<'_>, CallId) -> Option<Responder> + Send + 'static,
    ) {
        // If the queue is closed, the job and its sender are dropped, which wakes the caller.
        let _closed = self.0.unbounded_send(Job(Box::new(work)));
    }
}

impl Reader {
    /// Waits for records, or until the log is known through `want`; zero waits for records only.
    /// Dropping this future loses nothing, but its `want` still applies to the next call.
    pub async fn next(&mut self, want: Version) -> Result<Pulled, Error> {
        loop {
            let pulled = self.pull(want).await.ok_or_else(closed_while_waiting)??;
            if !pulled.batches.is_empty() || (want > Version::ZERO && pulled.through >= want) {
                return Ok(pulled);
            }
        }
    }

    /// Like [`Reader::next`], for a caller that keeps rows. Where a restore or salvage has used an offset
    /// again, it fails with [`Code::AbandonedVersion`]. Released callers of `next` expect [`Code::Corrupt`].
    #[doc(hidden)]
    pub async fn next_in_same_history(&mut self, want: Version) -> Result<Pulled, Error> {
        match self.next(want).await {
            Err(error) if error.code() == Code::Corrupt => {
                Box::pin(self.check_offsets_not_reused()).await?;
                Err(error)
            }
            pulled => pulled,
        }
    }

    /// For a reader of [`PullFrom::changes`]: the streams that may have records between `after` and its
    /// position, or `None` if any may. `after` must not decrease.
    #[doc(hidden)]
    pub async fn changes(&self, after: Version) -> Result<Option<Vec<StreamId>>, Error> {
        let puller = self.puller;
        self.handle.with(move |session, _| session.changes(puller, after)).await
    }

    /// Waits for one pull, which may bring only a watermark. Returns `None` if the shell has stopped.
    pub(crate) async fn pull(&mut self, want: Version) -> Option<Result<Pulled, Error>> {
        let puller = self.puller;
        if self.pending.is_some() && want > self.want {
            self.want = want;
            self.handle.notify(move |session, cx| session.raise_pull(cx, puller, want));
        }
        let pending = self.pending.get_or_insert_with(|| {
            self.want = want;
            self.handle.queue(OnClose::Abandon, move |session, cx, call, _| {
                session.pull(cx, call, puller, want)
            })
        });
        let result = pending.await;
        self.pending = None;
        Some(result?.and_then(|response| expect_response!(response, Response::Pulled)))
    }

    async fn check_offsets_not_reused(&self) -> Result<(), Error> {
        let puller = self.puller;
        let position = self.handle.with(move |session, _| session.position_before_repeat(puller));
        let Some(position) = position.await? else { return Ok(()) };
        if self.handle.look_up(Vec::new()).await?.forks().all(|fork| fork.version <= position) {
            return Ok(());
        }
        let detail = format!(
            "the cluster was restored or salvaged, and has lost records from before {position}: discard \
             the tables' rows, and start over"
        );
        Err(Error::new(Code::AbandonedVersion, detail))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let puller = self.puller;
        self.handle.notify(move |session, cx| session.close_puller(cx, puller));
    }
}

impl Future for PendingCall {
    type Output = Option<Result<Response, Error>>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll(cx.waker())
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.leave();
    }
}

impl Job {
    /// Runs the job under an unused call id. If it started a call, the responder takes that call's result.
    pub fn run(self, session: &mut Session, cx: &mut Cx<'_>, call: CallId) -> Option<Responder> {
        self.0(session, cx, call)
    }
}

impl Responder {
    /// Wakes the caller, if it still waits.
    #[doc(hidden)]
    pub fn complete(self, result: Result<Response, Error>) {
        self.caller.set_result(result);
    }

    /// Whether a closing client must wait for this call.
    #[cfg(feature = "face")]
    pub(crate) fn delays_close(&self) -> bool {
        self.on_close == OnClose::Wait && !self.caller.has_left()
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.caller.end();
    }
}

pub(crate) fn closed() -> Error {
    Error::new(Code::TimedOut, "the client is closed")
}

pub(crate) fn closed_while_waiting() -> Error {
    Error::Unknown(Refusal::new(Code::TimedOut, "the client is closed"))
}

pub(crate) fn unexpected_response(response: &Response) -> Error {
    Error::new(Code::Internal, format!("unexpected response {response:?}"))
}

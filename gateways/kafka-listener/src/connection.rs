//! One connection: TLS, authentication, then requests. The next requests are read while one is handled.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, OptionFuture, join, select};
use kafka::protocol::messages::ApiKey;
use kafka::wire::{REQUEST_BYTES_MAX, Request};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;

use crate::tcp::SharedTcp;
use crate::{Admitted, Credentials, Server, frames, optional_sasl, refuse, sasl};

/// For TLS and SASL together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Without a request. Kafka's default, which clients stay below.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// For the requests of a client that has closed.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);
/// How soon a throttled request notices a raised limit or a refund.
const THROTTLE_CHECK: Duration = Duration::from_millis(50);
/// A request that has waited this long may be [`abandoned`]. A Produce request then begins with a [`probe`].
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// How soon such a request notices that its client has closed.
const CLOSE_CHECK: Duration = Duration::from_millis(10);
/// The longest round trip at which a probe notices a closed socket.
const PROBE_WAIT: Duration = Duration::from_millis(50);
/// The start of the length prefix of every response below 16 MiB.
const PROBE: &[u8] = &[0];
const API_KEY_BYTES: u32 = 2;
/// Requests that are read ahead.
const QUEUED_MAX: usize = 32;
/// Smaller requests do not wait for memory, so that heartbeats pass under a load of large ones.
const SMALL_BYTES: u32 = 1024;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

struct Frame<'a> {
    request: Bytes,
    arrived_at: Instant,
    _memory: [SemaphorePermit<'a>; 2],
}

pub(crate) async fn serve(server: &Server, socket: TcpStream, peer: SocketAddr) -> io::Result<()> {
    let Ok(_admitted) = server.connections.try_acquire() else {
        return Err(refuse(format!(
            "the limit of {} connections is reached",
            server.options.connections_max
        )));
    };
    let credentials = server.credentials.borrow().clone();
    let mut software = kafka::Software::default();
    let tcp = SharedTcp::new(socket);
    let (socket, certificates, user) = timeout(
        HANDSHAKE_TIMEOUT,
        Box::pin(handshake(server, &credentials, tcp.clone(), &mut software)),
    )
    .await??;
    let user = user.as_deref();
    let admitted = server.admission.as_ref().map(|admission| {
        admission.admit(peer, &certificates, user).ok_or(io::ErrorKind::ConnectionRefused)
    });
    let admitted = admitted.transpose()?;
    let mut connection =
        kafka::Connection::new(server.gateway.clone(), peer.ip().to_canonical().to_string());
    connection.set_software(software);
    if let Some(policy) = &server.policy {
        connection.restrict(policy.authorizer(peer, &certificates, user));
    }
    let revoked = async {
        tokio::select! {
            biased;
            Some(why) = user_revoked(server, &credentials, user) => refuse(why),
            Some(()) = OptionFuture::from(admitted.as_ref().map(|of| of.revoked())) => {
                io::ErrorKind::ConnectionAborted.into()
            }
            else => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        error = revoked => Err(error),
        served = serve_requests(server, socket, &tcp, connection, admitted.as_deref()) => served,
    }
}

async fn serve_requests(
    server: &Server,
    socket: Box<dyn Socket>,
    tcp: &SharedTcp,
    connection: kafka::Connection,
    admitted: Option<&dyn Admitted>,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(socket);
    // One connection that waits in a rebalance must not hold the memory of all.
    let own_bytes = Semaphore::new(REQUEST_BYTES_MAX);
    let (sender, queue) = mpsc::channel(QUEUED_MAX);
    let read = pin!(read_requests(server, &own_bytes, BufReader::new(reader), sender, admitted));
    match select(read, pin!(answer(connection, queue, writer, tcp, admitted))).await {
        // A producer with acks=0 may close right after its last request.
        Either::Left((read, answering)) => timeout(DRAIN_TIMEOUT, answering).await?.and(read),
        Either::Right((answered, _)) => answered,
    }
}

async fn handshake(
    server: &Server,
    credentials: &Credentials,
    socket: SharedTcp,
    software: &mut kafka::Software,
) -> io::Result<(Box<dyn Socket>, Vec<CertificateDer<'static>>, Option<String>)> {
    let (mut certificates, mut user) = (Vec::new(), None);
    let mut socket: Box<dyn Socket> = match &credentials.tls {
        Some(config) => {
            let socket = TlsAcceptor::from(config.clone()).accept(socket).await?;
            certificates = socket.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            Box::new(socket)
        }
        None => Box::new(socket),
    };
    if let Some(users) = &credentials.users {
        let mut logs_in = true;
        if !certificates.is_empty()
            && server.admission.as_ref().is_some_and(|node| node.takes_certificate_alone())
        {
            (socket, logs_in) = optional_sasl::detect(server, socket, software).await?;
        }
        if logs_in {
            user = Some(sasl::authenticate(&mut socket, users, software).await?);
        }
    }
    Ok((socket, certificates, user))
}

/// Waits until the user's entry differs from the one at its login. `None` without SASL.
async fn user_revoked(
    server: &Server,
    at_login: &Credentials,
    user: Option<&str>,
) -> Option<String> {
    let (user, before, mut current) = (user?, at_login.users.as_ref()?, server.credentials.clone());
    let is_valid = |now: &Credentials| now.users.iter().all(|users| users.agrees_on(user, before));
    current.wait_for(|now| !is_valid(now)).await.ok()?;
    Some(format!("the user {user:?} was removed, or has a new password"))
}

async fn read_requests<'a>(
    server: &'a Server,
    own_bytes: &'a Semaphore,
    mut reader: BufReader<impl AsyncRead + Unpin>,
    queue: mpsc::Sender<Frame<'a>>,
    admitted: Option<&dyn Admitted>,
) -> io::Result<()> {
    while let Ok(slot) = queue.reserve().await {
        let bytes = frames::read_length(&mut reader, REQUEST_BYTES_MAX).await?;
        let key = frames::read_body(&mut reader, bytes.min(API_KEY_BYTES)).await?;
        let arrived_at = Instant::now();
        let producing = admitted.filter(|_| api_key(&key) == Some(ApiKey::Produce));
        // A throttled request stays in the socket, where it takes no memory from other clients. It is charged
        // here, or all that arrive during a slow commit would pass.
        if let Some(admitted) = producing {
            let _turn = admitted.begin_produce().await;
            wait_out_throttle(|| admitted.produce_pause()).await;
            admitted.charge_produce(bytes as usize);
        }
        let own = own_bytes.acquire_many(bytes).await.map_err(io::Error::other)?;
        let shared = server.request_bytes.acquire_many(bytes.saturating_sub(SMALL_BYTES)).await;
        let _memory = [own, shared.map_err(io::Error::other)?];
        let request = frames::read_body(&mut (&key[..]).chain(&mut reader), bytes).await;
        if let Some(admitted) = producing.filter(|_| request.is_err()) {
            admitted.refund_produce(bytes as usize);
        }
        slot.send(Frame { request: request?, arrived_at, _memory });
    }
    Ok(())
}

async fn wait_out_throttle(pause: impl Fn() -> Duration) {
    let mut left = pause();
    while !left.is_zero() {
        let began = Instant::now();
        sleep(left.min(THROTTLE_CHECK)).await;
        // It never grows, or the principal's other connections could starve this one.
        left = left.saturating_sub(began.elapsed()).min(pause());
    }
}

pub(crate) fn api_key(request: &[u8]) -> Option<ApiKey> {
    i16::from_be_bytes(*request.first_chunk()?).try_into().ok()
}

async fn answer(
    mut connection: kafka::Connection,
    mut queue: mpsc::Receiver<Frame<'_>>,
    mut writer: impl AsyncWrite + Unpin,
    tcp: &SharedTcp,
    admitted: Option<&dyn Admitted>,
) -> io::Result<()> {
    let mut waiting = Vec::new();
    let unwritable = loop {
        if waiting.is_empty()
            && timeout(IDLE_TIMEOUT, queue.recv_many(&mut waiting, QUEUED_MAX)).await? == 0
        {
            return Ok(());
        }
        let sent = match probe(&waiting[0], &mut writer, tcp).await {
            Ok(sent) => sent,
            Err(error) => break error,
        };
        let fetching = admitted.filter(|_| api_key(&waiting[0].request) == Some(ApiKey::Fetch));
        wait_out_throttle(|| fetching.map_or(Duration::ZERO, Admitted::fetch_pause)).await;
        let slot = OptionFuture::from(fetching.map(Admitted::begin_fetch)).await;
        let handled = tokio::select! {
            biased;
            Some(error) = abandoned(&waiting, tcp) => break error,
            handled = handle(&mut connection, &waiting) => handled?,
        };
        drop(slot);
        let Some(unsent) = handled.responses.strip_prefix(sent) else {
            return Err(refuse("the response to a delayed Produce request exceeds 16 MiB"));
        };
        let written = frames::write(&mut writer, unsent).await;
        waiting.drain(..handled.frame_count);
        if let Err(error) = written {
            break error;
        }
    };
    let drained = join(writer.shutdown(), drain(connection, waiting, queue, admitted));
    timeout(DRAIN_TIMEOUT, Box::pin(drained)).await?.1.and(Err(unwritable))
}

/// Fails if the sender of a delayed Produce request has closed: it has timed out, and will resend it.
/// Returns the part of the response that was sent.
///
/// The client's FIN waits after its unread requests, but a closed socket answers any data with a reset.
async fn probe(
    next: &Frame<'_>,
    writer: &mut (impl AsyncWrite + Unpin),
    tcp: &SharedTcp,
) -> io::Result<&'static [u8]> {
    if !next.is_produce() || next.arrived_at.elapsed() < PROBE_AFTER || !next.expects_response() {
        return Ok(&[]);
    }
    frames::write(writer, PROBE).await?;
    sleep(PROBE_WAIT).await;
    tcp.check_connected().map(|()| PROBE)
}

/// Waits until the client of a slow request has closed. Another attempt to commit the request could
/// overwrite what that client writes next. `None` for requests that go on without their client.
async fn abandoned(waiting: &[Frame<'_>], tcp: &SharedTcp) -> Option<io::Error> {
    use ApiKey::{Fetch, JoinGroup, LeaveGroup, SyncGroup};
    if matches!(api_key(&waiting[0].request)?, Fetch | JoinGroup | SyncGroup | LeaveGroup) {
        return None;
    }
    sleep_until(waiting[0].arrived_at + PROBE_AFTER).await;
    while !tcp.is_closed_by_peer() {
        sleep(CLOSE_CHECK).await;
    }
    let mut produced = waiting.iter().take_while(|frame| frame.is_produce());
    produced.all(Frame::expects_response).then(|| io::ErrorKind::ConnectionReset.into())
}

/// Stores the remaining requests with `acks=0` of a client that cannot be answered: it will not resend them.
async fn drain<'a>(
    mut connection: kafka::Connection,
    mut waiting: Vec<Frame<'a>>,
    mut queue: mpsc::Receiver<Frame<'a>>,
    admitted: Option<&dyn Admitted>,
) -> io::Result<()> {
    while !waiting.is_empty() || queue.recv_many(&mut waiting, QUEUED_MAX).await > 0 {
        for discarded in waiting.extract_if(.., |frame| frame.expects_response()) {
            if let Some(admitted) = admitted.filter(|_| discarded.is_produce()) {
                admitted.refund_produce(discarded.request.len());
            }
        }
        if !waiting.is_empty() {
            let handled = handle(&mut connection, &waiting).await?;
            waiting.drain(..handled.frame_count);
        }
    }
    Ok(())
}

async fn handle(
    connection: &mut kafka::Connection,
    waiting: &[Frame<'_>],
) -> io::Result<kafka::Handled> {
    let requests: Vec<Bytes> = waiting.iter().map(|frame| frame.request.clone()).collect();
    connection.handle(&requests).await.map_err(refuse)
}

impl Frame<'_> {
    fn is_produce(&self) -> bool {
        api_key(&self.request) == Some(ApiKey::Produce)
    }

    fn expects_response(&self) -> bool {
        Request::parse(self.request.clone()).ok().is_none_or(|request| request.expects_response())
    }
}

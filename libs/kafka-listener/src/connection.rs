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
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::{Admitted, Credentials, Server, frames, refuse, sasl};

/// For TLS and SASL together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Without a request. Kafka's default, which clients stay below.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// For the requests of a client that has closed.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);
/// How soon a throttled request notices that its limit was raised.
const THROTTLE_CHECK: Duration = Duration::from_secs(1);
/// Requests that are read ahead.
const QUEUED_MAX: usize = 32;
/// Smaller requests do not wait for memory, so that heartbeats pass under a load of large ones.
const SMALL_BYTES: u32 = 1024;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

type Frame<'a> = (Bytes, [SemaphorePermit<'a>; 2]);

pub(crate) async fn serve(server: &Server, socket: TcpStream, peer: SocketAddr) -> io::Result<()> {
    let Ok(_admitted) = server.connections.try_acquire() else {
        return Err(refuse(format!(
            "the limit of {} connections is reached",
            server.options.connections_max
        )));
    };
    let credentials = server.credentials.borrow().clone();
    let mut software = kafka::Software::default();
    let (socket, certificates, user) =
        timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake(&credentials, socket, &mut software)))
            .await??;
    let user = user.as_deref();
    let admitted = server.admission.as_ref().map(|admission| {
        admission.admit(peer, &certificates, user).ok_or(io::ErrorKind::ConnectionRefused)
    });
    let admitted = admitted.transpose()?;
    let mut connection = kafka::Connection::new(server.gateway.clone(), peer.ip().to_string());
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
        served = serve_requests(server, socket, connection, admitted.as_deref()) => served,
    }
}

async fn serve_requests(
    server: &Server,
    socket: Box<dyn Socket>,
    connection: kafka::Connection,
    admitted: Option<&dyn Admitted>,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(socket);
    // One connection that waits in a rebalance must not hold the memory of all.
    let own_bytes = Semaphore::new(REQUEST_BYTES_MAX);
    let (sender, queue) = mpsc::channel(QUEUED_MAX);
    let read = pin!(read_requests(server, &own_bytes, BufReader::new(reader), sender, admitted));
    match select(read, pin!(answer(connection, queue, writer, admitted))).await {
        // A producer with acks=0 may close right after its last request.
        Either::Left((read, answering)) => timeout(DRAIN_TIMEOUT, answering).await?.and(read),
        Either::Right((answered, _)) => answered,
    }
}

async fn handshake(
    credentials: &Credentials,
    socket: TcpStream,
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
        user = Some(sasl::authenticate(&mut socket, users, software).await?);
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
        if let Some(admitted) = admitted {
            wait_out_throttle(admitted, reader.buffer()).await;
        }
        let own = own_bytes.acquire_many(bytes).await.map_err(io::Error::other)?;
        let shared = server.request_bytes.acquire_many(bytes.saturating_sub(SMALL_BYTES)).await;
        let permits = [own, shared.map_err(io::Error::other)?];
        slot.send((frames::read_body(&mut reader, bytes).await?, permits));
    }
    Ok(())
}

/// Leaves a request in the socket while its principal is over a limit. So a new connection does not escape
/// the limit, and throttled requests take no memory from other clients.
async fn wait_out_throttle(admitted: &dyn Admitted, request_start: &[u8]) {
    let pause = || match api_key(request_start) {
        Some(ApiKey::Produce) => admitted.produce_pause(),
        Some(ApiKey::Fetch) => admitted.fetch_pause(),
        Some(_) => Duration::ZERO,
        None => admitted.produce_pause().max(admitted.fetch_pause()),
    };
    let mut left = pause();
    while !left.is_zero() {
        sleep(left.min(THROTTLE_CHECK)).await;
        // It never grows, or the principal's other connections could starve this one.
        left = left.saturating_sub(THROTTLE_CHECK).min(pause());
    }
}

fn api_key(request: &[u8]) -> Option<ApiKey> {
    i16::from_be_bytes(*request.first_chunk()?).try_into().ok()
}

async fn answer(
    mut connection: kafka::Connection,
    mut queue: mpsc::Receiver<Frame<'_>>,
    mut writer: impl AsyncWrite + Unpin,
    admitted: Option<&dyn Admitted>,
) -> io::Result<()> {
    let mut waiting = Vec::new();
    while !waiting.is_empty()
        || timeout(IDLE_TIMEOUT, queue.recv_many(&mut waiting, QUEUED_MAX)).await? > 0
    {
        let fetching = admitted.filter(|_| api_key(&waiting[0].0) == Some(ApiKey::Fetch));
        let slot = OptionFuture::from(fetching.map(Admitted::begin_fetch)).await;
        let handled = handle(&mut connection, &waiting).await?;
        drop(slot);
        let written = frames::write(&mut writer, &handled.responses).await;
        waiting.drain(..handled.frame_count);
        if written.is_err() {
            drop(handled);
            let drained = join(writer.shutdown(), drain(connection, waiting, queue));
            return timeout(DRAIN_TIMEOUT, Box::pin(drained)).await?.1.and(written);
        }
    }
    Ok(())
}

/// Stores the remaining requests with `acks=0` of a client that cannot be answered: it will not resend them.
async fn drain<'a>(
    mut connection: kafka::Connection,
    mut waiting: Vec<Frame<'a>>,
    mut queue: mpsc::Receiver<Frame<'a>>,
) -> io::Result<()> {
    while !waiting.is_empty() || queue.recv_many(&mut waiting, QUEUED_MAX).await > 0 {
        waiting.retain(|(frame, _)| {
            Request::parse(frame.clone()).is_ok_and(|request| !request.expects_response())
        });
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
    let requests: Vec<Bytes> = waiting.iter().map(|(frame, _)| frame.clone()).collect();
    connection.handle(&requests).await.map_err(refuse)
}

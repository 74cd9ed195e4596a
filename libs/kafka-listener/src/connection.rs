//! One connection: TLS, authentication, then requests. The next requests are read while one is handled.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, join, select};
use kafka::wire::{REQUEST_BYTES_MAX, Request};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::{Server, frames, refuse, sasl};

/// For TLS and SASL together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Without a request. Kafka's default, which clients stay below.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// For the requests of a client that has closed.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);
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
    let (socket, authorizer) =
        timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake(server, socket, peer))).await??;
    let (reader, writer) = tokio::io::split(socket);
    // One connection that waits in a rebalance must not hold the memory of all.
    let own_bytes = Semaphore::new(REQUEST_BYTES_MAX);
    let (sender, queue) = mpsc::channel(QUEUED_MAX);
    let mut connection = kafka::Connection::new(server.gateway.clone(), peer.ip().to_string());
    if let Some(authorizer) = authorizer {
        connection.restrict(authorizer);
    }
    let read = pin!(read_requests(server, &own_bytes, BufReader::new(reader), sender));
    match select(read, pin!(answer(connection, queue, writer))).await {
        // A producer with acks=0 may close right after its last request.
        Either::Left((read, answering)) => timeout(DRAIN_TIMEOUT, answering).await?.and(read),
        Either::Right((answered, _)) => answered,
    }
}

async fn handshake(
    server: &Server,
    socket: TcpStream,
    peer: SocketAddr,
) -> io::Result<(Box<dyn Socket>, Option<Box<dyn kafka::Authorizer>>)> {
    let credentials = server.credentials.borrow().clone();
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
        user = Some(sasl::authenticate(&mut socket, users).await?);
    }
    let policy = server.policy.as_ref();
    Ok((socket, policy.map(|policy| policy.authorizer(peer, &certificates, user.as_deref()))))
}

async fn read_requests<'a>(
    server: &'a Server,
    own_bytes: &'a Semaphore,
    mut reader: impl AsyncRead + Unpin,
    queue: mpsc::Sender<Frame<'a>>,
) -> io::Result<()> {
    while let Ok(slot) = queue.reserve().await {
        let bytes = frames::read_length(&mut reader, REQUEST_BYTES_MAX).await?;
        let own = own_bytes.acquire_many(bytes).await.map_err(io::Error::other)?;
        let shared = server.request_bytes.acquire_many(bytes.saturating_sub(SMALL_BYTES)).await;
        let permits = [own, shared.map_err(io::Error::other)?];
        slot.send((frames::read_body(&mut reader, bytes).await?, permits));
    }
    Ok(())
}

async fn answer(
    mut connection: kafka::Connection,
    mut queue: mpsc::Receiver<Frame<'_>>,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut waiting = Vec::new();
    while !waiting.is_empty()
        || timeout(IDLE_TIMEOUT, queue.recv_many(&mut waiting, QUEUED_MAX)).await? > 0
    {
        let handled = handle(&mut connection, &waiting).await?;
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

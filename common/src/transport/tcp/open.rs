//! Opens TCP connections, as the dialing and as the accepting side.
//!
//! ```text
//!  dialing side                          accepting side
//!  TLS 1.3 + ALPN, as for QUIC <-------> a free slot, or the socket is closed
//!  open chunk -------------------------> ALPN is the probe: close(PROTOCOL_MISMATCH, our versions)
//!  connected <-------------------------- open chunk; reports Opened
//! ```
//!
//! The accepting side's open chunk proves that it has accepted the client's certificate.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicBool, AtomicUsize};
use core::time::Duration;
use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::super::stats::Counters;
use super::super::{CloseCode, CloseReason, Connection, PROTOCOL_PROBE};
use super::chunk::{Control, HEADER_BYTES};
use super::link::Link;
use super::queue::SendQueue;
use super::task::{Registration, Task};
use crate::transport::admission::Admitted;
use crate::transport::context::Context;
use crate::transport::event::Event;
use crate::transport::settings::Accepting;

/// Connections that the kernel has completed and the endpoint has not accepted yet.
const BACKLOG: u32 = 4096;
/// The pause after a failed accept, which usually means that no file descriptor is free.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// A peer cannot make this side send keep-alives more often than this timeout needs.
const IDLE_MIN: Duration = Duration::from_millis(100);
/// Unsent bytes in the kernel. They cannot be overtaken by an urgent lane.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// A connection whose open chunks have been exchanged. It is registered with no runtime.
pub(in crate::transport) struct Opened {
    pub(super) stream: std::net::TcpStream,
    pub(super) tls: rustls::Connection,
    pub(super) remote: SocketAddr,
    /// The lower of the two sides' timeouts.
    pub(super) idle: Duration,
    pub(super) rtt: Duration,
    pub(super) segment_bytes: u16,
}

pub(in crate::transport) async fn dial(remote: SocketAddr) -> io::Result<TcpStream> {
    reusable_socket(remote)?.connect(remote).await
}

/// The dialing side's handshake.
pub(in crate::transport) async fn connect(
    stream: TcpStream,
    config: rustls::ClientConfig,
    name: ServerName<'static>,
    context: &Context,
) -> Result<Opened, CloseReason> {
    let reason = |error| CloseReason::from_tcp(&error, &context.options.protocols);
    tune(&stream).map_err(reason)?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    let mut stream = TlsStream::from(stream.map_err(reason)?);
    if stream.get_ref().1.alpn_protocol().is_none() {
        return Err(CloseReason::other_protocol(&context.options.protocols));
    }
    let sent = Instant::now();
    // A write can fail because the peer has refused the certificate. The read then says so.
    let _ = send(&mut stream, &Control::Open { idle: context.options.idle }).await;
    let idle = receive_open(&mut stream, context).await?;
    detach(stream, idle, sent.elapsed()).map_err(reason)
}

/// A connection whose task has not begun: the owner hears of it before its first frame.
pub(in crate::transport) struct Unstarted {
    registration: Registration,
    opened: Opened,
}

impl Unstarted {
    pub(in crate::transport) fn new(
        context: &Arc<Context>,
        opened: Opened,
        slots: Vec<OwnedSemaphorePermit>,
    ) -> Self {
        let options = &context.options;
        let link = Arc::new(Link {
            id: context.next_id(),
            remote: opened.remote,
            certificates: opened.tls.peer_certificates().unwrap_or_default().to_vec(),
            rtt: opened.rtt,
            segment_bytes: opened.segment_bytes,
            frame_bytes_max: options.frame_bytes_max,
            queue_bytes_max: AtomicUsize::new(options.queue_bytes_max),
            is_node: AtomicBool::new(false),
            counters: Counters::default(),
            queue: SendQueue::new(options.queue_frames_max),
            joined_bytes: Default::default(),
            queued: Default::default(),
            drained: watch::Sender::new(None),
        });
        context.tcp.insert(&link);
        Self {
            registration: Registration { link, context: Arc::clone(context), _slots: slots },
            opened,
        }
    }

    pub(in crate::transport) fn connection(&self) -> Connection {
        Connection::tcp(Arc::clone(&self.registration.link))
    }

    pub(in crate::transport) fn start(self, has_node_address: bool) {
        let Opened { stream, tls, idle, .. } = self.opened;
        let placement = self.registration.context.placement();
        let (thread, place) = placement.first_of_tcp(has_node_address);
        Task::new(self.registration, place, idle).spawn(thread, Ok(stream), tls);
    }
}

pub(in crate::transport) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = reusable_socket(address)?;
    if address.is_ipv6() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts connections, at most `sockets_max` at a time, until the endpoint is closed.
pub(in crate::transport) async fn accept(
    listener: TcpListener,
    sockets_max: usize,
    accepting: watch::Receiver<Accepting>,
    context: Arc<Context>,
) {
    let sockets = Arc::new(Semaphore::new(sockets_max.min(Semaphore::MAX_PERMITS)));
    let mut closed = core::pin::pin!(context.tcp.closed());
    for number in 0.. {
        let accepted = tokio::select! {
            biased;
            () = &mut closed => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, remote)) = accepted else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let local = stream.local_addr().ok();
        let admitted = local.and_then(|at| context.admission.admit_tcp(remote, at.ip(), &sockets));
        let (Some(Admitted { slots, handshakes, has_node_address }), Ok(stream)) =
            (admitted, stream.into_std())
        else {
            continue;
        };
        let acceptor = TlsAcceptor::from(Arc::clone(&accepting.borrow().tcp));
        let admit = admit(stream, remote, acceptor, Arc::clone(&context), slots, has_node_address);
        handshakes.start(context.placement().handshake(number, has_node_address), admit);
    }
}

/// Opens one accepted connection, or reports why not.
async fn admit(
    stream: std::net::TcpStream,
    remote: SocketAddr,
    acceptor: TlsAcceptor,
    context: Arc<Context>,
    slots: Vec<OwnedSemaphorePermit>,
    has_node_address: bool,
) {
    let opening = timeout(context.options.attempt_deadline, respond(stream, acceptor, &context));
    match opening.await.unwrap_or_else(|_| Err(CloseReason::protocol("the handshake timed out"))) {
        Ok(opened) => {
            let unstarted = Unstarted::new(&context, opened, slots);
            if context.events.send(Event::Opened(unstarted.connection())).await.is_ok() {
                unstarted.start(has_node_address);
            }
        }
        // A load balancer's health check, or a client that has reached another address first.
        Err(CloseReason::PeerGone) => {}
        Err(reason) => drop(context.events.send(Event::Refused { remote, reason }).await),
    }
}

/// The accepting side's handshake.
async fn respond(
    stream: std::net::TcpStream,
    acceptor: TlsAcceptor,
    context: &Context,
) -> Result<Opened, CloseReason> {
    let (protocols, began) = (&context.options.protocols, Instant::now());
    let reason = |error| CloseReason::from_tcp(&error, protocols);
    let stream = TcpStream::from_std(stream).map_err(reason)?;
    tune(&stream).map_err(reason)?;
    let mut stream = TlsStream::from(acceptor.accept(stream).await.map_err(reason)?);
    let Some(protocol) = stream.get_ref().1.alpn_protocol() else {
        return Err(CloseReason::other_protocol(protocols));
    };
    let is_probe = protocol == PROTOCOL_PROBE.as_bytes();
    let idle = receive_open(&mut stream, context).await?;
    if is_probe {
        let ours = protocols.join(",");
        let _ = send(&mut stream, &Control::close(CloseCode::PROTOCOL_MISMATCH, &ours)).await;
        return Err(CloseReason::ProtocolMismatch { ours, theirs: "another version".to_owned() });
    }
    send(&mut stream, &Control::Open { idle: context.options.idle }).await.map_err(reason)?;
    detach(stream, idle, began.elapsed()).map_err(reason)
}

/// Without the option on both, a connection keeps a listener from its local port until a minute after it has
/// closed. That holds for a restarted node's old connections, and for any port that a client was given.
fn reusable_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    socket.set_reuseaddr(true)?;
    Ok(socket)
}

fn tune(stream: &TcpStream) -> io::Result<()> {
    // Not every Linux-compatible kernel has the option, and it only affects latency.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    stream.set_nodelay(true)
}

async fn send(stream: &mut TlsStream<TcpStream>, control: &Control) -> io::Result<()> {
    stream.write_all(&control.encode()).await?;
    stream.flush().await
}

/// Reads the peer's first chunk, and returns the idle timeout that both sides use.
async fn receive_open(
    stream: &mut TlsStream<TcpStream>,
    context: &Context,
) -> Result<Duration, CloseReason> {
    let protocols = &context.options.protocols;
    let reason = |error| CloseReason::from_tcp(&error, protocols);
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header).await.map_err(reason)?;
    let mut body = vec![0; Control::body_bytes(header)?];
    stream.read_exact(&mut body).await.map_err(reason)?;
    match Control::decode(header, &body) {
        Control::Open { idle } => Ok(idle.min(context.options.idle).max(IDLE_MIN)),
        Control::Close { code, reason } => Err(CloseReason::from_peer(code, &reason, protocols)),
    }
}

fn detach(stream: TlsStream<TcpStream>, idle: Duration, rtt: Duration) -> io::Result<Opened> {
    let (stream, mut tls) = match stream {
        TlsStream::Client(stream) => {
            let (stream, tls) = stream.into_inner();
            (stream, rustls::Connection::from(tls))
        }
        TlsStream::Server(stream) => {
            let (stream, tls) = stream.into_inner();
            (stream, rustls::Connection::from(tls))
        }
    };
    // The connection's task bounds the buffer: it encrypts a turn only when the last one has been sent.
    tls.set_buffer_limit(None);
    let segment_bytes = SockRef::from(&stream).tcp_mss()?.try_into().unwrap_or(u16::MAX);
    Ok(Opened {
        remote: stream.peer_addr()?,
        stream: stream.into_std()?,
        tls,
        idle,
        rtt,
        segment_bytes,
    })
}

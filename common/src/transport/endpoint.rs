//! An endpoint accepts, dials, and owns the limits that its connections share. It has one UDP socket, and a
//! server may also listen on TCP (see `tcp`). QUIC connections open like this:
//!
//! ```text
//!  dialing side                                         accepting side
//!  TLS 1.3 + ALPN  <----------------------------------> a slot of connections_max, or Refused
//!  ALPN is the probe: wait for the close  <------------ close(PROTOCOL_MISMATCH, our versions)
//!  open lanes, a byte each  --------------------------> take each lane once
//!  all echoes are there: connected  <------------------ echo the bytes, report Opened
//! ```
//!
//! The server checks a client's certificate after the client's side of the handshake has ended. So only the
//! echo proves to the client that the server accepted the connection.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use core::time::Duration;
use std::io;
use std::sync::Arc;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Endpoint, Incoming, RecvStream, ServerConfig, TokioRuntime, VarInt};
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::time::timeout;

use super::budget::InboundBudget;
use super::close::{CloseCode, CloseReason};
use super::context::Context;
use super::error::{BindError, ConnectFailure};
use super::event::Event;
use super::quic::socket::Socket;
use super::quic::{Streams, Unstarted, tuning};
use super::settings::{Accepting, Dialing};
use super::tcp;
use super::threads::NetworkThreads;
use super::tls::{self, ClientTls, LoadedServerTls, ServerTls};
use super::{Connection, LANES, Lane, Options, PROTOCOL_PROBE};

/// A UDP socket with its connections. Cheap to clone. It lives until [`close`](Self::close) or
/// until the receiver of its events is dropped.
#[derive(Clone)]
pub struct QuicEndpoint {
    quinn: Endpoint,
    socket: Arc<Socket>,
    accepting: Option<watch::Sender<Accepting>>,
    dialing: Option<Arc<Dialing>>,
    pub(super) context: Arc<Context>,
}

impl QuicEndpoint {
    /// Binds a server's socket (port 0: the system picks one) and accepts from now on. With
    /// `dialing` it dials other servers from the same socket. Needs a running tokio runtime.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn server(
        address: SocketAddr,
        accepting: &ServerTls,
        dialing: Option<&ClientTls>,
        options: Options,
    ) -> Result<(Self, mpsc::Receiver<Event>), BindError> {
        options.check().map_err(BindError::Options)?;
        let loaded = LoadedServerTls::load(accepting)?;
        // The private key: it outlives the process and nobody else has it.
        let secret = tls::key(&accepting.identity.key)?;
        let (accepting, current) = watch::channel(Accepting::new(loaded, &options));
        let dialing = dialing.map(Dialing::new).transpose()?;
        let (endpoint, events) =
            Self::bind(address, Some((accepting, secret.secret_der())), dialing, options)?;
        tokio::spawn(accept(endpoint.quinn.clone(), current, Arc::clone(&endpoint.context)));
        Ok((endpoint, events))
    }

    /// Binds a client's socket: it only dials. Needs a running tokio runtime.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn client(
        dialing: &ClientTls,
        options: Options,
    ) -> Result<(Self, mpsc::Receiver<Event>), BindError> {
        options.check().map_err(BindError::Options)?;
        let dialing = || Dialing::new(dialing).map(Some);
        let both_families = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);
        match Self::bind(both_families, None, dialing()?, options.clone()) {
            // A host without IPv6.
            Err(BindError::Socket { .. }) => {
                let only_v4 = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
                Self::bind(only_v4, None, dialing()?, options)
            }
            other => other,
        }
    }

    fn bind(
        address: SocketAddr,
        accepting: Option<(watch::Sender<Accepting>, &[u8])>,
        dialing: Option<Dialing>,
        options: Options,
    ) -> Result<(Self, mpsc::Receiver<Event>), BindError> {
        let at_address = |source| BindError::Socket { address, source };
        let (accepting, secret) = accepting.unzip();
        let socket = Arc::new(tuning::socket(address).and_then(Socket::new).map_err(at_address)?);
        let quinn = Endpoint::new_with_abstract_socket(
            tuning::endpoint_config(secret),
            accepting.as_ref().map(|accepting| ServerConfig::clone(&accepting.borrow().routed)),
            Arc::clone(&socket) as _,
            Arc::new(TokioRuntime),
        )
        .map_err(at_address)?;
        let (sender, events) = mpsc::channel(options.events_max);
        let context = Arc::new(Context::new(options, sender));
        // Who drops the receiver wants no more of this endpoint.
        let (endpoint, owner) = (quinn.clone(), Arc::clone(&context));
        tokio::spawn(async move {
            owner.events.closed().await;
            owner.tcp.close(CloseCode::SHUTDOWN, "the endpoint is closed");
            endpoint.close(VarInt::from(CloseCode::SHUTDOWN), b"the endpoint is closed");
        });
        Ok((Self { quinn, socket, accepting, dialing: dialing.map(Arc::new), context }, events))
    }

    /// Also accepts TCP connections, on the UDP socket's address and port: at most `sockets_max` of
    /// [`Options::connections_max`], since each takes a file descriptor, and a few more from the hosts that
    /// it has dialed. A client's endpoint ignores it.
    ///
    /// # Errors
    /// If the port cannot be bound.
    pub fn listen_tcp(&self, sockets_max: usize) -> io::Result<()> {
        if let Some(accepting) = &self.accepting {
            let (listener, context) = (tcp::listen(self.local_addr()?)?, Arc::clone(&self.context));
            tokio::spawn(tcp::accept(listener, sockets_max, accepting.subscribe(), context));
        }
        Ok(())
    }

    /// Runs later connections on these threads, except for the first few.
    pub fn use_threads(&self, threads: &NetworkThreads) {
        self.context.use_threads(threads);
    }

    /// Has the network threads call a function on their frames, for [`Inbound`](super::Inbound). Call it
    /// once, on the endpoint's runtime.
    #[doc(hidden)]
    pub fn inspect_on_threads<T: core::any::Any + Send + Sync>(
        &self,
        inspect: impl Fn(super::ConnectionId, &[bytes::Bytes]) -> T + Send + Sync + 'static,
    ) {
        let inspect: super::context::Inspect =
            Box::new(move |id, frames| Box::new(inspect(id, frames)));
        let _is_set = self.context.inspect.set((inspect, tokio::runtime::Handle::current().id()));
    }

    /// Gives the received frames of all peers but nodes a budget of their own, in which each batch counts as
    /// at least `batch_bytes_min`. Call it once.
    #[doc(hidden)]
    pub fn limit_clients(&self, bytes_max: usize, batch_bytes_min: usize) {
        let _is_set =
            self.context.client_budget.set(InboundBudget::new(bytes_max, batch_bytes_min));
    }

    /// Keeps this connection, and later ones from its address, from waiting for clients. Call it before the
    /// peer's second frame is due.
    #[doc(hidden)]
    pub fn treat_as_node(&self, connection: &Connection) {
        connection.mark_as_node();
        self.context.admission.note_node(connection.transport(), connection.remote());
    }

    /// While the endpoint's thread is busy, its active TCP connections move to the network threads for good.
    pub fn set_busy(&self, is_busy: bool) {
        self.context.tcp.is_busy.store(is_busy, core::sync::atomic::Ordering::Relaxed);
    }

    /// Whether QUIC packets were left in the kernel. Each run of the endpoint's task takes a few dozen.
    #[doc(hidden)]
    #[must_use]
    pub fn has_unread_packets(&self) -> bool {
        self.socket.has_unread_packets()
    }

    /// Accepts further connections with these certificates; open ones stay. A client's endpoint ignores it.
    /// For dialing, see [`tls::SharedClientTls`].
    pub fn replace_tls(&self, tls: LoadedServerTls) {
        if let Some(accepting) = &self.accepting {
            accepting.send_replace(Accepting::new(tls, &self.context.options));
        }
    }

    /// The bound address, with the port that the system picked.
    ///
    /// # Errors
    /// When the system does not say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.quinn.local_addr()
    }

    /// Closes every connection with this code and reason, and takes and makes no more.
    pub fn close(&self, code: CloseCode, reason: &str) {
        self.context.tcp.close(code, reason);
        self.quinn.close(VarInt::from(code), reason.as_bytes());
    }

    /// Waits until every peer has been told, or the deadline. Call it after `close` and before the
    /// runtime ends.
    pub async fn wait_idle(&self, deadline: Duration) {
        // Whoever was not told in time finds out by silence.
        let idle = async { tokio::join!(self.quinn.wait_idle(), self.context.tcp.wait_idle()) };
        let _ = timeout(deadline, idle).await;
    }

    pub(super) fn dialing(&self) -> Result<&Dialing, ConnectFailure> {
        match &self.dialing {
            None => Err(ConnectFailure::Local("the endpoint was bound without a CA".to_owned())),
            Some(_) if self.context.tcp.is_closed() => {
                Err(ConnectFailure::Local("the endpoint is closed".to_owned()))
            }
            Some(dialing) => Ok(dialing),
        }
    }

    pub(super) async fn open_quic(
        self,
        remote: SocketAddr,
        server_name: String,
    ) -> Result<(quinn::Connection, Streams), ConnectFailure> {
        let context = &*self.context;
        let config = self.dialing()?.config(&context.options, remote);
        let connecting = self
            .quinn
            .connect_with(config, remote, &server_name)
            .map_err(|error| ConnectFailure::Local(error.to_string()))?;
        let opening = async {
            let quinn = connecting.await.map_err(|error| context.reason(&error))?;
            if spoken(&quinn) == PROTOCOL_PROBE.as_bytes() {
                return Err(context.reason(&quinn.closed().await));
            }
            match open_lanes(&quinn).await {
                Ok(streams) => Ok((quinn, streams)),
                Err(what) => Err(fail(&quinn, context, what)),
            }
        };
        match timeout(context.options.attempt_deadline, opening).await {
            Ok(opened) => opened.map_err(ConnectFailure::Closed),
            Err(_) => Err(ConnectFailure::Deadline(context.options.attempt_deadline)),
        }
    }
}

/// Takes connections until the endpoint is closed.
async fn accept(quinn: Endpoint, accepting: watch::Receiver<Accepting>, context: Arc<Context>) {
    while let Some(incoming) = quinn.accept().await {
        let Some(admitted) = context.admission.admit_quic(incoming.remote_address()) else {
            incoming.refuse();
            continue;
        };
        let loopback = tuning::is_loopback(incoming.remote_address());
        let accepting = accepting.borrow();
        let config = Arc::clone(if loopback { &accepting.loopback } else { &accepting.routed });
        let placement = context.placement();
        let (thread, local_slot) = placement.of_quic(admitted.has_node_address);
        let slots = Vec::from_iter(admitted.slots.into_iter().chain(local_slot));
        let handshake = welcome(incoming, config, Arc::clone(&context), slots);
        admitted.handshakes.start(&thread.runtime, handshake);
    }
}

/// Opens one connection of a peer, or reports why not.
async fn welcome(
    incoming: Incoming,
    config: Arc<ServerConfig>,
    context: Arc<Context>,
    slots: Vec<OwnedSemaphorePermit>,
) {
    let remote = incoming.remote_address();
    let deadline = context.options.attempt_deadline;
    let opening = async {
        let connecting = incoming.accept_with(config).map_err(|error| context.reason(&error))?;
        let Ok(shaken) = timeout(deadline, connecting).await else {
            return Err(CloseReason::protocol("the handshake timed out"));
        };
        let quinn = shaken.map_err(|error| context.reason(&error))?;
        if spoken(&quinn) == PROTOCOL_PROBE.as_bytes() {
            let ours = context.options.protocols.join(",");
            quinn.close(VarInt::from(CloseCode::PROTOCOL_MISMATCH), ours.as_bytes());
            let theirs = "another version".to_owned();
            return Err(CloseReason::ProtocolMismatch { ours, theirs });
        }
        match timeout(deadline, accept_lanes(&quinn)).await {
            Ok(Ok(streams)) => Ok((quinn, streams)),
            Ok(Err(what)) => Err(fail(&quinn, &context, what)),
            Err(_) => Err(fail(&quinn, &context, "opening the QUIC streams timed out".to_owned())),
        }
    };
    match opening.await {
        Ok((quinn, streams)) => {
            let unstarted = Unstarted::new(&context, quinn, streams, slots);
            let opened = Event::Opened(unstarted.connection());
            if context.events.send(opened).await.is_ok() {
                unstarted.start(&context);
            }
        }
        Err(reason) => {
            // The owner is gone when this fails.
            let _ = context.events.send(Event::Refused { remote, reason }).await;
            // Only now: an owner that takes no events must not gather failed peers without bound.
            drop(slots);
        }
    }
}

/// The negotiated protocol.
fn spoken(quinn: &quinn::Connection) -> Vec<u8> {
    let data = quinn.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.and_then(|data| data.protocol).expect("TLS for QUIC ends only with a protocol agreed")
}

/// Closes for what the peer did wrong, unless the connection has ended by itself.
fn fail(quinn: &quinn::Connection, context: &Context, what: String) -> CloseReason {
    if let Some(error) = quinn.close_reason() {
        return context.reason(&error);
    }
    quinn.close(VarInt::from(CloseCode::PROTOCOL), what.as_bytes());
    CloseReason::Protocol(what)
}

/// The dialing side: all lanes at once, then all echoes.
async fn open_lanes(quinn: &quinn::Connection) -> Result<Streams, String> {
    let mut streams = Vec::with_capacity(LANES);
    for lane in Lane::ALL {
        let (mut send, receive) = quinn.open_bi().await.map_err(|error| error.to_string())?;
        announce(lane, &mut send).await?;
        streams.push((lane, send, receive));
    }
    for (lane, _, receive) in &mut streams {
        let echo = first_byte(receive).await?;
        if echo != lane.byte() {
            return Err(format!("QUIC stream {lane:?} was acknowledged with the wrong tag {echo}"));
        }
    }
    Ok(all_lanes(streams))
}

/// The accepting side: each lane once, in any order.
async fn accept_lanes(quinn: &quinn::Connection) -> Result<Streams, String> {
    let mut streams: Vec<(Lane, quinn::SendStream, RecvStream)> = Vec::with_capacity(LANES);
    while streams.len() < LANES {
        let (send, mut receive) = quinn.accept_bi().await.map_err(|error| error.to_string())?;
        let byte = first_byte(&mut receive).await?;
        let lane =
            Lane::from_byte(byte).ok_or_else(|| format!("unknown QUIC stream tag {byte}"))?;
        if streams.iter().any(|(taken, ..)| *taken == lane) {
            return Err(format!("QUIC stream {lane:?} was opened twice"));
        }
        streams.push((lane, send, receive));
    }
    for (lane, send, _) in &mut streams {
        announce(*lane, send).await?;
    }
    streams.sort_by_key(|(lane, ..)| *lane);
    Ok(all_lanes(streams))
}

async fn announce(lane: Lane, send: &mut quinn::SendStream) -> Result<(), String> {
    send.set_priority(lane.priority()).map_err(|error| error.to_string())?;
    send.write_all(&[lane.byte()]).await.map_err(|error| error.to_string())
}

async fn first_byte(receive: &mut RecvStream) -> Result<u8, String> {
    let mut byte = [0];
    receive.read_exact(&mut byte).await.map_err(|error| error.to_string())?;
    Ok(byte[0])
}

fn all_lanes(streams: Vec<(Lane, quinn::SendStream, RecvStream)>) -> Streams {
    let count = streams.len();
    let Ok(streams) = Streams::try_from(streams) else {
        panic!("{count} streams for {LANES} lanes");
    };
    streams
}

//! The one task of a TCP connection. A request costs it one read, and all responses that have gathered cost
//! one write.
//!
//! ```text
//!  each turn:  queue --> chunks, urgent lanes first --> encrypt --> write
//!              read --> decrypt --> frames --> events          stops while the owner takes no events
//!              timer: send a keep-alive, or give up on a silent peer
//!  the end:    Closed event | close chunk, then read until the peer has closed
//! ```

use core::future::poll_fn;
use core::pin::{Pin, pin};
use core::sync::atomic::Ordering;
use core::task::{Context as Cx, Poll, Waker};
use core::time::Duration;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::super::context::Context;
use super::super::frame::turn_bytes;
use super::super::{CloseCode, CloseReason, Drained, LANES, Lane};
use super::chunk::{self, Control, Decoder, Stop};
use super::link::{Ending, Link, Queued};
use super::queue::State;
use super::socket::TlsSocket;
use crate::transport::event::Event;
use crate::transport::relay::{self, Relay};
use crate::transport::threads::{Place, Thread};

/// Bytes read before other tasks get their turn.
const TURN_READ_BYTES: usize = 256 << 10;
/// Keep-alives within the idle timeout. TCP resends them itself, so they need only cover delays.
const KEEP_ALIVES_PER_IDLE: u32 = 4;

/// A connection apart from its socket.
pub(super) struct Task {
    registration: Registration,
    place: Place,
    /// Frames taken from the queue, and the pieces of those that are being sent.
    frames: [VecDeque<Queued>; LANES],
    pieces: [VecDeque<Bytes>; LANES],
    body: Vec<Bytes>,
    /// A write has failed. The reason is found by reading on.
    is_broken: bool,
    decoder: Decoder,
    /// Waits for the owner to have room for received frames. False: the owner is gone.
    delivery: Option<Pin<Box<dyn Future<Output = bool> + Send>>>,
    idle: Duration,
    last_sent: Instant,
    last_heard: Instant,
}

enum Turn {
    /// There is more to do at once, for this connection or for its thread.
    Bulk,
    Drained(Ending),
    Ended(Ending),
}

impl Task {
    pub(super) fn new(registration: Registration, place: Place, idle: Duration) -> Self {
        let context = &registration.context;
        Self {
            decoder: Decoder::new(context.options.frame_bytes_max, &context.buffers),
            registration,
            place,
            frames: Default::default(),
            pieces: Default::default(),
            body: Vec::new(),
            is_broken: false,
            delivery: None,
            idle,
            last_sent: Instant::now(),
            last_heard: Instant::now(),
        }
    }

    pub(super) fn spawn(
        self,
        thread: &Thread,
        stream: io::Result<std::net::TcpStream>,
        tls: rustls::Connection,
    ) {
        let relay = thread.relay.clone();
        thread.runtime.spawn(async move {
            match stream.and_then(TcpStream::from_std) {
                Ok(stream) => self.run(TlsSocket { stream, tls }, relay).await,
                Err(error) => {
                    let reason = CloseReason::Internal(format!("cannot poll the socket: {error}"));
                    self.finish(None, Ending::silent(reason), Drained::Cut).await;
                }
            }
        });
    }

    async fn run(mut self, mut socket: TlsSocket, relay: Option<Relay>) {
        let mut timer = pin!(sleep(self.idle / KEEP_ALIVES_PER_IDLE));
        // The handshake may have read more than its own chunk.
        if let Err(stop) = socket.decrypt(&mut self.decoder) {
            let ending = self.ending_of(stop);
            return self.finish(Some(socket), ending, Drained::Cut).await;
        }
        let on_push = relay::waker(relay).await;
        let (ending, drained) = loop {
            match poll_fn(|cx| self.poll_turn(cx, &on_push, &mut socket, timer.as_mut())).await {
                Turn::Bulk if self.should_move(true) => {
                    let placement = self.registration.context.placement();
                    let (thread, place) = placement.next_of_tcp(self.is_node());
                    self.place = place;
                    return self.spawn(thread, socket.stream.into_std(), socket.tls);
                }
                Turn::Bulk => yield_now().await,
                Turn::Drained(ending) => break (ending, Drained::Whole),
                Turn::Ended(ending) => break (ending, Drained::Cut),
            }
        };
        self.finish(Some(socket), ending, drained).await;
    }

    fn poll_turn(
        &mut self,
        cx: &mut Cx<'_>,
        on_push: &Waker,
        socket: &mut TlsSocket,
        timer: Pin<&mut Sleep>,
    ) -> Poll<Turn> {
        let rest = self.registration.link.queue.take(&mut self.frames, on_push);
        if let State::Closed(ending) = rest.state {
            return Poll::Ready(Turn::Ended(ending));
        }
        let has_room = self.send(cx, socket);
        let has_output = rest.has_items || self.has_output();
        if let (State::Draining(ending), false) = (rest.state, has_output) {
            return Poll::Ready(Turn::Drained(ending));
        }
        let has_input = match self.receive(cx, socket) {
            Ok(has_input) => has_input,
            Err(ending) => return Poll::Ready(Turn::Ended(ending)),
        };
        if self.is_peer_silent(cx, socket, timer) {
            return Poll::Ready(Turn::Ended(Ending::silent(CloseReason::IdleTimeout)));
        }
        let is_busy = self.registration.context.tcp.is_busy.load(Ordering::Relaxed);
        if has_input || (has_output && has_room) || self.should_move(is_busy) {
            Poll::Ready(Turn::Bulk)
        } else {
            Poll::Pending
        }
    }

    fn should_move(&self, is_busy: bool) -> bool {
        match self.place {
            Place::UntilBusy { .. } => is_busy,
            Place::WithClients => self.is_node(),
            // Only a client sends more than its hello before it is marked.
            Place::WithNodes => {
                let frame_count = &self.registration.link.counters.frames_received;
                frame_count.load(Ordering::Relaxed) > 1 && !self.is_node()
            }
            Place::Fixed { .. } => false,
        }
    }

    fn is_node(&self) -> bool {
        self.registration.link.is_node.load(Ordering::Relaxed)
    }

    fn has_output(&self) -> bool {
        self.frames.iter().any(|lane| !lane.is_empty())
            || self.pieces.iter().any(|lane| !lane.is_empty())
    }

    /// Sends one turn. Returns whether the socket takes more; if not, it wakes the task when it does.
    fn send(&mut self, cx: &mut Cx<'_>, socket: &mut TlsSocket) -> bool {
        if !self.flush(cx, socket) {
            return false;
        }
        if !self.has_output() {
            return true;
        }
        self.encrypt_turn(socket);
        self.last_sent = Instant::now();
        self.flush(cx, socket)
    }

    fn flush(&mut self, cx: &mut Cx<'_>, socket: &mut TlsSocket) -> bool {
        if self.is_broken {
            return false;
        }
        let flushed = socket.poll_flush(cx);
        self.is_broken = matches!(flushed, Poll::Ready(Err(_)));
        matches!(flushed, Poll::Ready(Ok(())))
    }

    /// Encrypts at most one chunk of each lane, in the order of urgency.
    fn encrypt_turn(&mut self, socket: &mut TlsSocket) {
        let link = &*self.registration.link;
        let mut room = turn_bytes(Lane::ALL.into_iter().map(|lane| link.queued_bytes(lane)).sum());
        let (mut chunks, mut frame_count, mut total) = ([None; LANES], 0, 0);
        for lane in Lane::ALL {
            let (frames, pieces) = (&mut self.frames[lane.index()], &mut self.pieces[lane.index()]);
            if pieces.is_empty() {
                frame_count += frames.drain(..).map(|queued| queued.move_to(pieces)).sum::<usize>();
            }
            if !pieces.is_empty() && room > 0 {
                let first = self.body.len();
                let (header, bytes) = chunk::cut(lane, pieces, room, &mut self.body);
                chunks[lane.index()] = Some((header, first, self.body.len()));
                link.queued[lane.index()].fetch_sub(bytes, Ordering::Relaxed);
                (room, total) = (room - bytes, total + bytes);
            }
        }
        let mut slices = SmallVec::<[_; 2 * LANES]>::with_capacity(LANES + self.body.len());
        for (header, first, end) in chunks.iter().flatten() {
            slices.push(IoSlice::new(header));
            slices.extend(self.body[*first..*end].iter().map(|piece| IoSlice::new(piece)));
        }
        self.is_broken |= socket.encrypt(&slices).is_err();
        drop(slices);
        self.body.clear();
        link.counters.count_sent(frame_count, total);
    }

    /// Reads one turn and delivers its frames. Returns whether more may be readable at once.
    fn receive(&mut self, cx: &mut Cx<'_>, socket: &mut TlsSocket) -> Result<bool, Ending> {
        if !self.deliver(cx)? {
            return Ok(false);
        }
        let mut bytes = 0;
        while bytes < TURN_READ_BYTES {
            match socket.poll_receive(cx, &mut self.decoder) {
                Poll::Ready(Ok(0)) => return Err(Ending::silent(CloseReason::PeerGone)),
                Poll::Ready(Ok(read)) => bytes += read,
                Poll::Ready(Err(stop)) => return Err(self.ending_of(stop)),
                Poll::Pending => break,
            }
        }
        if bytes > 0 {
            self.last_heard = Instant::now();
        }
        Ok(self.deliver(cx)? && bytes >= TURN_READ_BYTES)
    }

    /// Gives the decoded frames to the owner. Returns whether it has taken all of them.
    fn deliver(&mut self, cx: &mut Cx<'_>) -> Result<bool, Ending> {
        loop {
            if let Some(delivery) = &mut self.delivery {
                let Poll::Ready(has_owner) = delivery.as_mut().poll(cx) else { return Ok(false) };
                self.delivery = None;
                // Nothing was read meanwhile, which is not the peer's silence.
                self.last_heard = Instant::now();
                if !has_owner {
                    return Err(Ending::local(CloseCode::SHUTDOWN, "nobody receives"));
                }
            }
            let has_frames = |lane: &Lane| !self.decoder.frames[lane.index()].is_empty();
            let Some(lane) = Lane::ALL.into_iter().find(has_frames) else { return Ok(true) };
            let frames = core::mem::take(&mut self.decoder.frames[lane.index()]);
            let Registration { link, context, .. } = &self.registration;
            link.counters.count_received(&frames);
            let budget = context.budget(&link.is_node, &link.counters);
            if let Err(frames) = context.try_deliver(link.id, lane, frames, budget) {
                let (id, context, budget) = (link.id, Arc::clone(context), budget.clone());
                self.delivery =
                    Some(Box::pin(async move { context.deliver(id, lane, frames, &budget).await }));
            }
        }
    }

    /// Sends a keep-alive when one is due. The timer is set only when it fires, not for each frame.
    fn is_peer_silent(
        &mut self,
        cx: &mut Cx<'_>,
        socket: &mut TlsSocket,
        mut timer: Pin<&mut Sleep>,
    ) -> bool {
        let interval = self.idle / KEEP_ALIVES_PER_IDLE;
        while timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if self.delivery.is_some() {
                self.last_heard = now;
            }
            if now >= self.last_heard + self.idle {
                return true;
            }
            if now >= self.last_sent + interval {
                self.last_sent = now;
                if !socket.tls.wants_write() {
                    self.is_broken |= socket.encrypt(&[IoSlice::new(&chunk::KEEP_ALIVE)]).is_err();
                    self.flush(cx, socket);
                }
            }
            timer.as_mut().reset((self.last_sent + interval).min(self.last_heard + self.idle));
        }
        false
    }

    fn ending_of(&self, stop: Stop) -> Ending {
        match stop {
            Stop::Closed(code, reason) => {
                let protocols = &self.registration.context.options.protocols;
                Ending::silent(CloseReason::from_peer(code, &reason, protocols))
            }
            Stop::Invalid(reason) => {
                let notice = Control::close(CloseCode::PROTOCOL, &reason.to_string());
                Ending { reason, notice: Some(notice) }
            }
        }
    }

    /// Tells the owner and the peer, neither waiting for the other.
    async fn finish(mut self, socket: Option<TlsSocket>, ending: Ending, drained: Drained) {
        let (link, idle) = (Arc::clone(&self.registration.link), self.idle);
        let context = Arc::clone(&self.registration.context);
        link.queue.close(ending.clone());
        (self.frames, self.pieces) = Default::default();
        let Ending { reason, notice } = ending;
        let tell_peer = async {
            let is_told = match socket.zip(notice) {
                Some((socket, notice)) => {
                    matches!(timeout(idle, notify(socket, notice)).await, Ok(Ok(())))
                }
                None => false,
            };
            link.drained.send_replace(Some(if is_told { drained } else { Drained::Cut }));
            context.tcp.remove(link.id);
        };
        let tell_owner = async {
            let has_owner = |cx: &mut Cx<'_>| match self.deliver(cx) {
                Ok(false) => Poll::Pending,
                delivered => Poll::Ready(delivered.is_ok()),
            };
            if poll_fn(has_owner).await {
                let _ = context.events.send(Event::Closed { connection: link.id, reason }).await;
            }
        };
        tokio::join!(tell_peer, tell_owner);
    }
}

/// Sends the close chunk and waits for the peer to close. Closing with unread input would reset the
/// connection, and discard what the kernel has not sent yet.
async fn notify(mut socket: TlsSocket, notice: Control) -> io::Result<()> {
    socket.encrypt(&[IoSlice::new(&notice.encode())])?;
    poll_fn(|cx| socket.poll_flush(cx)).await?;
    socket.stream.shutdown().await?;
    tokio::io::copy(&mut socket.stream, &mut tokio::io::sink()).await.map(drop)
}

/// A connection's entry in its endpoint, and its share of the connection limits.
pub(super) struct Registration {
    pub(super) link: Arc<Link>,
    pub(super) context: Arc<Context>,
    pub(super) _slots: Vec<OwnedSemaphorePermit>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let reason = CloseReason::Internal("the TCP connection's task has ended".to_owned());
        self.link.queue.close(Ending::silent(reason.clone()));
        self.context.tcp.remove(self.link.id);
        // Without the event, the owner would keep using the connection.
        if std::thread::panicking() {
            let (events, connection) = (self.context.events.clone(), self.link.id);
            let report = async move { events.send(Event::Closed { connection, reason }).await };
            self.context.placement().busy().runtime.spawn(report);
        }
    }
}

//! One QUIC connection. Each lane has a send queue, a writer, and a reader that reassembles frames. One more
//! task reports the end of the connection.
//!
//! ```text
//!            Connection (any number of handles)
//!   try_send --> Queue[lane] --> write_lane --> stream
//!                                     |
//!    close, drain ------------------> +--------------- quinn connection
//!                                     |                      |
//!   events <-- Frames <-- budget <-- read_lane <-- stream    |
//!   events <-- Closed <------- supervise <-------------------'
//!                              (waits for the readers first)
//! ```
//!
//! Dropping the handles does not close the connection. Only `close`, the peer or the end of the endpoint
//! does.

pub(super) mod link;
pub(super) mod socket;
pub(super) mod tuning;

use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use quinn::{ReadError, RecvStream, SendStream, WriteError};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use self::link::{Queue, Shared};
use super::close::{CloseCode, CloseReason};
use super::connection::Connection;
use super::context::Context;
use super::event::Event;
use super::frame::{Cutter, next_turn, turn_bytes};
use super::stats::Counters;
use super::{LANES, Lane};
use crate::wire::Frame;

/// Frames that one write takes from the queue at most; more go with the next one.
const WRITE_FRAMES_MAX: usize = 4096;
/// Chunks, a packet's payload each, that a reader takes from quinn at once.
const READ_CHUNKS_MAX: usize = 256;

/// A lane whose task has panicked would hang in silence: its connection ends instead.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let what = "a QUIC stream's task panicked";
            self.0.close(CloseReason::Internal(what.to_owned()), CloseCode::INTERNAL, what);
        }
    }
}

/// A writer counts until its queue is closed, however it ends.
struct WriterGuard<'a>(&'a Shared);

impl Drop for WriterGuard<'_> {
    fn drop(&mut self) {
        self.0.writers.send_modify(|running| *running -= 1);
    }
}

/// The streams of a connection's lanes, open in both directions.
pub(super) type Streams = [(Lane, SendStream, RecvStream); LANES];

/// A connection whose tasks have not begun: the owner hears of it before its first frame.
pub(super) struct Unstarted {
    shared: Arc<Shared>,
    streams: Streams,
    queues: [mpsc::Receiver<Frame>; LANES],
    slots: Vec<OwnedSemaphorePermit>,
}

impl Unstarted {
    pub(super) fn new(
        context: &Context,
        quinn: quinn::Connection,
        streams: Streams,
        slots: Vec<OwnedSemaphorePermit>,
    ) -> Self {
        let channels = Lane::ALL.map(|_| mpsc::channel(context.options.queue_frames_max));
        let (senders, queues): (Vec<_>, Vec<_>) = channels.into_iter().unzip();
        let mut senders = senders.into_iter();
        let shared = Shared {
            id: context.next_id(),
            remote: quinn.remote_address(),
            quinn,
            runtime: Handle::current().id(),
            queues: core::array::from_fn(|_| Queue {
                frames: senders.next().expect("one channel per lane"),
                bytes: AtomicUsize::new(0),
            }),
            queue_bytes_max: AtomicUsize::new(context.options.queue_bytes_max),
            frame_bytes_max: context.options.frame_bytes_max,
            is_node: AtomicBool::new(false),
            draining: watch::Sender::new(false),
            writers: watch::Sender::new(LANES),
            local_reason: Mutex::new(None),
            counters: Counters::default(),
        };
        let queues = queues.try_into().expect("one channel per lane");
        Self { shared: Arc::new(shared), streams, queues, slots }
    }

    pub(super) fn connection(&self) -> Connection {
        Connection::quic(Arc::clone(&self.shared))
    }

    pub(super) fn start(self, context: &Arc<Context>) {
        let mut readers = JoinSet::new();
        for ((lane, send, receive), queue) in self.streams.into_iter().zip(self.queues) {
            let shared = Arc::clone(&self.shared);
            tokio::spawn(write_lane(lane, send, queue, shared));
            let shared = Arc::clone(&self.shared);
            readers.spawn(read_lane(lane, receive, shared, Arc::clone(context)));
        }
        let shared = self.shared;
        tokio::spawn(supervise(readers, shared, Arc::clone(context), self.slots));
    }
}

/// Sends what is queued, everything there is with each write.
async fn write_lane(
    lane: Lane,
    mut stream: SendStream,
    queue: mpsc::Receiver<Frame>,
    shared: Arc<Shared>,
) {
    // Dropped from below: the queue is closed, then the connection after a panic, then it counts no more.
    let _writer = WriterGuard(&shared);
    let _guard = PanicGuard(&shared);
    let mut queue = queue;
    match write_frames(lane, &mut stream, &mut queue, &shared).await {
        Ok(()) => {}
        // The supervisor reports it.
        Err(WriteError::ConnectionLost(_)) => {}
        Err(error) => {
            shared.close_for_protocol(&format!("sending on QUIC stream {lane:?}: {error}"))
        }
    }
}

/// Returns once the queue has been drained and the peer has acknowledged all of it.
async fn write_frames(
    lane: Lane,
    stream: &mut SendStream,
    queue: &mut mpsc::Receiver<Frame>,
    shared: &Shared,
) -> Result<(), WriteError> {
    let mut draining = shared.draining.subscribe();
    let (mut frames, mut pieces, mut chunks) = (Vec::new(), VecDeque::new(), Vec::new());
    loop {
        let frame_count = tokio::select! {
            biased;
            frame_count = queue.recv_many(&mut frames, WRITE_FRAMES_MAX) => frame_count,
            _ = draining.wait_for(|&begun| begun), if !queue.is_closed() => {
                queue.close();
                continue;
            }
            error = shared.quinn.closed() => return Err(WriteError::ConnectionLost(error)),
        };
        if frame_count == 0 {
            break;
        }
        let bytes = frames.iter().map(Frame::len).sum();
        pieces.extend(frames.drain(..).flat_map(Frame::into_pieces));
        write_in_turns(stream, (&mut pieces, bytes), &mut chunks).await?;
        let before = shared.queues[lane.index()].bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "lane {lane:?}: {bytes} bytes left a queue of {before}");
        shared.counters.count_sent(frame_count, bytes);
    }
    // Only a reset could have closed the stream, and nothing here resets it.
    let _ = stream.finish();
    match stream.stopped().await {
        Ok(None) => Ok(()),
        Ok(Some(code)) => Err(WriteError::Stopped(code)),
        Err(error) => match shared.quinn.close_reason() {
            Some(lost) => Err(WriteError::ConnectionLost(lost)),
            None => unreachable!("a stream without early data ended with {error}"),
        },
    }
}

/// Writes all pieces, so many bytes; others get their turn in between.
async fn write_in_turns(
    stream: &mut SendStream,
    (pieces, bytes): (&mut VecDeque<Bytes>, usize),
    chunks: &mut Vec<Bytes>,
) -> Result<(), WriteError> {
    let turn_bytes = turn_bytes(bytes);
    loop {
        chunks.clear();
        next_turn(pieces, turn_bytes, chunks);
        stream.write_all_chunks(chunks).await?;
        if pieces.is_empty() {
            return Ok(());
        }
        yield_now().await;
    }
}

/// Cuts what arrives into frames and hands them on, a batch for each wake.
async fn read_lane(lane: Lane, mut stream: RecvStream, shared: Arc<Shared>, context: Arc<Context>) {
    let _guard = PanicGuard(&shared);
    let mut cutter = Cutter::new(shared.frame_bytes_max, context.buffers.clone());
    let mut chunks = vec![Bytes::new(); READ_CHUNKS_MAX];
    loop {
        let chunk_count = match stream.read_chunks(&mut chunks).await {
            Ok(Some(chunk_count)) => chunk_count,
            Ok(None) if cutter.is_inside_frame() => {
                return shared
                    .close_for_protocol(&format!("QUIC stream {lane:?} ended inside a frame"));
            }
            // The peer drains: nothing more comes on this lane.
            Ok(None) | Err(ReadError::ConnectionLost(_)) => return,
            Err(error) => {
                return shared
                    .close_for_protocol(&format!("receiving on QUIC stream {lane:?}: {error}"));
            }
        };
        let mut frames = Vec::new();
        let mut cut = Ok(());
        for chunk in &mut chunks[..chunk_count] {
            cut = cut.and_then(|()| cutter.push(core::mem::take(chunk), &mut frames));
        }
        // What came before a bad length is good.
        if !frames.is_empty() {
            shared.counters.count_received(&frames);
            let budget = context.budget(&shared.is_node, &shared.counters);
            if !context.deliver(shared.id, lane, frames, budget).await {
                return shared.close(CloseReason::Local, CloseCode::SHUTDOWN, "nobody receives");
            }
        }
        if let Err(bad_length) = cut {
            return shared.close_for_protocol(&format!("QUIC stream {lane:?}: {bad_length}"));
        }
    }
}

/// Reports the end, once, after every reader has handed on its last frames.
async fn supervise(
    mut readers: JoinSet<()>,
    shared: Arc<Shared>,
    context: Arc<Context>,
    slots: Vec<OwnedSemaphorePermit>,
) {
    while readers.join_next().await.is_some() {}
    // A peer that drains closes right after. One that ended its lanes and stays is of no use.
    let idle = context.options.idle;
    if timeout(idle, shared.quinn.closed()).await.is_err() {
        shared.close_for_protocol("the peer closed all QUIC streams but not the connection");
    }
    let error = shared.quinn.closed().await;
    // Whoever hears of the end finds the queues closed. Writers end with the connection, if not before.
    let _ = shared.writers.subscribe().wait_for(|&running| running == 0).await;
    let local = shared.local_reason.lock().unwrap_or_else(PoisonError::into_inner).take();
    let reason = local.unwrap_or_else(|| context.reason(&error));
    // Nobody is left to hear it when this fails.
    let _ = context.events.send(Event::Closed { connection: shared.id, reason }).await;
    // Only now: an owner that takes no events must not gather ended connections without bound.
    drop(slots);
}

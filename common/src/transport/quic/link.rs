//! The send queues and the state that the handles and tasks of a QUIC connection share.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use core::time::Duration;
use std::sync::{Mutex, PoisonError};

use quinn::VarInt;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::transport::close::{CloseCode, CloseReason};
use crate::transport::stats::{Counters, Drained, SendError};
use crate::transport::{ConnectionId, LANES, Lane};
use crate::wire::Frame;

/// What the handles and the tasks of a QUIC connection share.
#[derive(Debug)]
pub(in crate::transport) struct Shared {
    pub(in crate::transport) id: ConnectionId,
    pub(in crate::transport) remote: SocketAddr,
    pub(in crate::transport) quinn: quinn::Connection,
    /// That of its tasks.
    pub(in crate::transport) runtime: tokio::runtime::Id,
    pub(super) queues: [Queue; LANES],
    pub(in crate::transport) queue_bytes_max: AtomicUsize,
    pub(in crate::transport) frame_bytes_max: usize,
    pub(in crate::transport) is_node: AtomicBool,
    /// True once `drain` was called.
    pub(super) draining: watch::Sender<bool>,
    /// Writers that have not ended.
    pub(super) writers: watch::Sender<usize>,
    /// Why this side closed, if it was this side. The first reason stays.
    pub(super) local_reason: Mutex<Option<CloseReason>>,
    pub(in crate::transport) counters: Counters,
}

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) frames: mpsc::Sender<Frame>,
    /// Bytes queued or in the write that is under way.
    pub(super) bytes: AtomicUsize,
}

impl Shared {
    pub(in crate::transport) fn try_send(&self, lane: Lane, frame: Frame) -> Result<(), SendError> {
        let (queue, bytes) = (&self.queues[lane.index()], frame.len());
        let before = queue.bytes.fetch_add(bytes, Ordering::Relaxed);
        let refused = if before + bytes > self.queue_bytes_max.load(Ordering::Relaxed)
            && !queue.frames.is_closed()
        {
            SendError::Full
        } else {
            match queue.frames.try_send(frame) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(_)) => SendError::Full,
                Err(TrySendError::Closed(_)) => SendError::Closed,
            }
        };
        queue.bytes.fetch_sub(bytes, Ordering::Relaxed);
        Err(refused)
    }

    pub(in crate::transport) fn queued_bytes(&self, lane: Lane) -> usize {
        self.queues[lane.index()].bytes.load(Ordering::Relaxed)
    }

    pub(in crate::transport) async fn drain(
        &self,
        code: CloseCode,
        reason: &str,
        deadline: Duration,
    ) -> Drained {
        self.draining.send_replace(true);
        let mut writers = self.writers.subscribe();
        let all_ended = timeout(deadline, writers.wait_for(|&running| running == 0)).await;
        let was_open = self.quinn.close_reason().is_none();
        self.close(CloseReason::Local, code, reason);
        if all_ended.is_ok() && was_open { Drained::Whole } else { Drained::Cut }
    }

    pub(in crate::transport) fn close(&self, why: CloseReason, code: CloseCode, reason: &str) {
        let mut local = self.local_reason.lock().unwrap_or_else(PoisonError::into_inner);
        if local.is_none() && self.quinn.close_reason().is_none() {
            *local = Some(why);
        }
        drop(local);
        self.quinn.close(VarInt::from(code), reason.as_bytes());
    }

    pub(super) fn close_for_protocol(&self, what: &str) {
        self.close(CloseReason::protocol(what), CloseCode::PROTOCOL, what);
    }
}

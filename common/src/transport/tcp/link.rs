//! The send queue and the state that the handles and the task of a TCP connection share.

use core::net::SocketAddr;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::timeout;

use super::chunk::Control;
use super::queue::{PushError, SendQueue, State};
use crate::Payload;
use crate::transport::stats::Counters;
use crate::transport::{CloseCode, CloseReason, ConnectionId, Drained, LANES, Lane, SendError};
use crate::wire::{self, Envelope, Frame};

/// From this size on, a buffer of small frames takes no more.
const JOINED_BYTES: usize = 16 << 10;

/// What the handles and the task of a TCP connection share.
#[derive(Debug)]
pub(in crate::transport) struct Link {
    pub(in crate::transport) id: ConnectionId,
    pub(in crate::transport) remote: SocketAddr,
    pub(in crate::transport) certificates: Vec<CertificateDer<'static>>,
    /// Measured during the handshake, like the segment size.
    pub(in crate::transport) rtt: Duration,
    pub(in crate::transport) segment_bytes: u16,
    pub(in crate::transport) frame_bytes_max: usize,
    pub(in crate::transport) is_node: AtomicBool,
    pub(in crate::transport) queue_bytes_max: AtomicUsize,
    pub(in crate::transport) counters: Counters,
    pub(super) queue: SendQueue<Queued, Ending, LANES>,
    /// Bytes of each lane that are not encrypted yet.
    pub(super) queued: [AtomicUsize; LANES],
    /// The size of each lane's latest buffer of small frames, as a guess for the next.
    pub(super) joined_bytes: [AtomicUsize; LANES],
    /// Set when the socket is closed.
    pub(super) drained: watch::Sender<Option<Drained>>,
}

/// An item of the send queue.
#[derive(Debug)]
pub(super) enum Queued {
    Frame(Frame),
    /// Consecutive small frames.
    Joined {
        bytes: Vec<u8>,
        count: usize,
    },
}

/// How a connection ends.
#[derive(Clone, Debug)]
pub(super) struct Ending {
    /// For the owner.
    pub(super) reason: CloseReason,
    /// For the peer.
    pub(super) notice: Option<Control>,
}

impl Link {
    pub(in crate::transport) fn try_send(&self, lane: Lane, frame: Frame) -> Result<(), SendError> {
        self.queue.push_with(lane.index(), |items| {
            self.reserve(lane, frame.len())?;
            items.push_back(Queued::Frame(frame));
            Ok(())
        })
    }

    /// Encodes a frame into the queue's last buffer, so that the messages of one write share an allocation.
    pub(in crate::transport) fn try_encode(
        &self,
        lane: Lane,
        envelope: &Envelope,
        payload: &Payload,
    ) -> Result<(), SendError> {
        let joined_bytes = &self.joined_bytes[lane.index()];
        let append = |bytes: &mut Vec<u8>| {
            let (start, capacity) = (bytes.len(), bytes.capacity());
            wire::append_head(bytes, envelope, payload);
            payload.pieces().iter().for_each(|piece| bytes.extend_from_slice(piece));
            let reserved = self.reserve(lane, bytes.len() - start);
            if reserved.is_err() {
                bytes.truncate(start);
                bytes.shrink_to(capacity);
            }
            joined_bytes.store(bytes.len(), Ordering::Relaxed);
            reserved
        };
        self.queue.push_with(lane.index(), |items| match items.back_mut() {
            Some(Queued::Joined { bytes, count }) if bytes.len() < JOINED_BYTES => {
                append(bytes).map(|()| *count += 1)
            }
            _ => {
                let guess = joined_bytes.load(Ordering::Relaxed).min(2 * JOINED_BYTES);
                let mut bytes = Vec::with_capacity(guess);
                append(&mut bytes).map(|()| items.push_back(Queued::Joined { bytes, count: 1 }))
            }
        })
    }

    /// Counts a frame against the limits. The queue must be locked.
    fn reserve(&self, lane: Lane, bytes: usize) -> Result<(), SendError> {
        if bytes > self.frame_bytes_max {
            return Err(SendError::TooLong);
        }
        if self.queued_bytes(lane) + bytes > self.queue_bytes_max.load(Ordering::Relaxed) {
            return Err(SendError::Full);
        }
        self.queued[lane.index()].fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    pub(in crate::transport) fn queued_bytes(&self, lane: Lane) -> usize {
        self.queued[lane.index()].load(Ordering::Relaxed)
    }

    pub(in crate::transport) fn is_closed(&self) -> bool {
        matches!(self.queue.state(), State::Closed(_))
    }

    pub(in crate::transport) fn close(&self, code: CloseCode, reason: &str) {
        self.queue.close(Ending::local(code, reason));
    }

    pub(in crate::transport) async fn drain(
        &self,
        code: CloseCode,
        reason: &str,
        deadline: Duration,
    ) -> Drained {
        self.queue.drain(Ending::local(code, reason));
        let mut drained = self.drained.subscribe();
        let ended = timeout(deadline, drained.wait_for(Option::is_some)).await;
        self.close(code, reason);
        ended.ok().and_then(|ended| *ended.ok()?).unwrap_or(Drained::Cut)
    }
}

impl Queued {
    /// Returns the number of frames.
    pub(super) fn move_to(self, pieces: &mut VecDeque<Bytes>) -> usize {
        match self {
            Self::Frame(frame) => {
                pieces.extend(frame.into_pieces());
                1
            }
            Self::Joined { bytes, count } => {
                pieces.push_back(bytes.into());
                count
            }
        }
    }
}

impl From<PushError> for SendError {
    fn from(error: PushError) -> Self {
        match error {
            PushError::Full => Self::Full,
            PushError::Closed => Self::Closed,
        }
    }
}

impl Ending {
    pub(super) fn local(code: CloseCode, reason: &str) -> Self {
        Self { reason: CloseReason::Local, notice: Some(Control::close(code, reason)) }
    }

    pub(super) const fn silent(reason: CloseReason) -> Self {
        Self { reason, notice: None }
    }
}

//! The results and counters of sending, on either transport.

use core::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

/// Why a frame was not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[must_use]
pub enum SendError {
    /// The lane's queue is at its limit of bytes or frames: the peer or the network is slower.
    #[error("the lane's send queue is full")]
    Full,
    /// The connection is over or draining.
    #[error("the connection is closed")]
    Closed,
    /// The frame is longer than `frame_bytes_max`; the peer would close the connection.
    #[error("the frame exceeds frame_bytes_max")]
    TooLong,
}

/// What a connection has moved so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stats {
    /// Frames handed to the transport.
    pub frames_sent: u64,
    /// Writes that took: `frames_sent / writes` is the coalescing.
    pub writes: u64,
    /// Their bytes.
    pub bytes_sent: u64,
    /// Frames received whole.
    pub frames_received: u64,
    /// Batches that they came in.
    pub batches: u64,
    /// Their bytes.
    pub bytes_received: u64,
}

/// How a [`Connection::drain`](super::Connection::drain) ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Drained {
    /// The peer's transport has acknowledged every queued frame.
    Whole,
    /// The deadline or the end of the connection came first.
    Cut,
}

#[derive(Default, Debug)]
pub(super) struct Counters {
    pub(super) frames_sent: AtomicU64,
    pub(super) writes: AtomicU64,
    pub(super) bytes_sent: AtomicU64,
    pub(super) frames_received: AtomicU64,
    pub(super) batches: AtomicU64,
    pub(super) bytes_received: AtomicU64,
}

impl Counters {
    pub(super) fn count_sent(&self, frame_count: usize, bytes: usize) {
        self.frames_sent.fetch_add(frame_count as u64, Ordering::Relaxed);
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn count_received(&self, frames: &[Bytes]) {
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        self.frames_received.fetch_add(frames.len() as u64, Ordering::Relaxed);
        self.batches.fetch_add(1, Ordering::Relaxed);
        self.bytes_received.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

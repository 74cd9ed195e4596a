//! What an endpoint reports to its owner.

use core::any::Any;
use core::net::SocketAddr;
use core::panic::AssertUnwindSafe;

use super::close::CloseReason;
use super::connection::Connection;
use super::error::ConnectError;
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::{ConnectionId, Lane};

/// What an endpoint tells its owner, in order.
///
/// `Opened` or a good `Dialed` comes before the first `Frames` of its connection, `Closed` once
/// after the last. A connection made by [`QuicEndpoint::connect`](super::QuicEndpoint::connect) has no
/// opening event.
#[derive(Debug)]
pub enum Event {
    /// A peer has connected and all its lanes are open.
    Opened(Connection),
    /// The end of [`QuicEndpoint::dial`](super::QuicEndpoint::dial).
    Dialed {
        /// What the caller of `dial` gave.
        token: u64,
        /// The connection, or what happened at each address.
        outcome: Result<Connection, ConnectError>,
    },
    /// Frames of one lane, in order.
    Frames(Inbound),
    /// A connection is over.
    Closed {
        /// Which one.
        connection: ConnectionId,
        /// Why.
        reason: CloseReason,
    },
    /// A peer tried to connect and never got as far as `Opened`. For logs and metrics.
    Refused {
        /// The peer's address.
        remote: SocketAddr,
        /// Why.
        reason: CloseReason,
    },
}

/// A batch of whole frames. Drop it as soon as the frames are taken: it holds its share of
/// [`Options::inbound_bytes_max`](super::Options::inbound_bytes_max).
#[derive(Debug)]
pub struct Inbound {
    /// Where they came from.
    pub connection: ConnectionId,
    /// On which lane.
    pub lane: Lane,
    /// The frames, each with its length prefix; never empty.
    pub frames: Vec<Bytes>,
    pub(super) budget: Option<OwnedSemaphorePermit>,
    pub(super) inspected: AssertUnwindSafe<Option<Inspected>>,
}

/// What the [owner's function](super::QuicEndpoint::inspect_on_threads) has made of some frames.
pub(super) type Inspected = Box<dyn Any + Send + Sync>;

impl Inbound {
    /// `None` unless the frames came through a network thread.
    #[doc(hidden)]
    pub fn take_inspected<T: Any>(&mut self) -> Option<T> {
        Some(*self.inspected.take()?.downcast().ok()?)
    }

    /// Takes the frames and gives the budget back.
    #[must_use]
    pub fn into_frames(self) -> Vec<Bytes> {
        drop(self.budget);
        self.frames
    }
}

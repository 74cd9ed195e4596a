//! A connection between its handshake and the start of its tasks.

use std::sync::Arc;

use super::context::Context;
use super::{quic, tcp};
use crate::transport::connection::Connection;

/// A connection whose tasks have not begun.
pub(super) enum Unstarted {
    Quic(quic::Unstarted),
    Tcp(tcp::Unstarted),
}

impl Unstarted {
    pub(super) fn connection(&self) -> Connection {
        match self {
            Self::Quic(unstarted) => unstarted.connection(),
            Self::Tcp(unstarted) => unstarted.connection(),
        }
    }

    pub(super) fn start(self, context: &Arc<Context>) {
        match self {
            Self::Quic(unstarted) => unstarted.start(context),
            // Only nodes are dialed.
            Self::Tcp(unstarted) => unstarted.start(true),
        }
    }
}

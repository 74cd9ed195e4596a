//! The events of a session.

use common::{Endpoint, Epoch, Message, Peer, Refusal, Timer};

/// An event that the shell reports to its session.
#[derive(Debug)]
#[doc(hidden)]
pub enum Input {
    /// A new connection, on which this client is `me`. `protocol` is the node's highest version.
    Connected {
        node: Peer,
        me: Endpoint,
        protocol: u16,
    },
    Disconnected(Peer),
    /// No node is connected, and they keep refusing this client's certificate.
    CertificateRefused(Refusal),
    Message {
        from: Endpoint,
        epoch: Epoch,
        message: Message,
    },
    Timer(Timer),
}

//! The same connections over TLS 1.3 on TCP: the same certificates, lanes, limits and events as with QUIC.
//!
//! TCP leaves acknowledgements and segmentation to the kernel, so it takes less CPU, and it passes networks
//! that block UDP. Its lanes share one byte stream: a lost packet or a stalled reader delays all of them.
//!
//! | module | job |
//! |---|---|
//! | `open` | the listener, and both sides of the handshake |
//! | `link` | what the handles and the task of a connection share |
//! | `registry` | the connections of one endpoint |
//! | `task` | sends, receives and ends one connection |
//! | `chunk` | the bytes inside TLS |
//! | `socket` | TLS on a non-blocking socket |
//! | `queue` | the send queue, between threads (loom-tested) |

mod chunk;
pub(super) mod link;
mod open;
mod queue;
pub(super) mod registry;
mod socket;
mod task;
#[cfg(test)]
mod tests;

pub(super) use self::open::{Opened, Unstarted, accept, connect, dial, listen};

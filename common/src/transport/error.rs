//! Why binding or connecting failed.

use core::fmt;
use core::net::SocketAddr;
use core::time::Duration;
use std::io;

use super::close::CloseReason;
use super::tls::TlsError;

/// Why an endpoint can't start.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The options do not fit together.
    #[error("transport options: {0}")]
    Options(String),
    /// A certificate is of no use.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The socket can't be bound.
    #[error("UDP socket at {address}: {source}")]
    Socket {
        /// The address asked for.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
}

/// No address answered as it should.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectError {
    /// What happened at each address, in the order of trying.
    pub attempts: Vec<(String, ConnectFailure)>,
}

/// Why one attempt failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ConnectFailure {
    /// The name has no address.
    #[error("name: {0}")]
    Name(String),
    /// No connection with open lanes within the time.
    #[error("no response within {0:?}")]
    Deadline(Duration),
    /// The connection ended before its lanes were open.
    #[error(transparent)]
    Closed(CloseReason),
    /// This endpoint has dialed `connections_max` connections.
    #[error("connections_max ({0}) is reached")]
    TooMany(usize),
    /// This endpoint is closed, or it was bound without `ClientTls`, the server name is no name, or the
    /// system could not make the TCP connection.
    #[error("cannot connect: {0}")]
    Local(String),
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no connection")?;
        if self.attempts.is_empty() {
            return f.write_str(": no address given");
        }
        for (index, (address, failure)) in self.attempts.iter().enumerate() {
            write!(f, "{} {address}: {failure}", if index == 0 { ":" } else { ";" })?;
        }
        Ok(())
    }
}

impl core::error::Error for ConnectError {}

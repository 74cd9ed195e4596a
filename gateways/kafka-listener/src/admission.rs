//! How the node limits and ends the connections of authenticated clients.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use rustls::pki_types::CertificateDer;

/// Decides which authenticated clients are served.
pub trait Admission: Send + Sync {
    /// `certificates` were verified by TLS, and `user` by SASL. `None` closes the connection.
    fn admit(
        &self,
        peer: SocketAddr,
        certificates: &[CertificateDer<'static>],
        user: Option<&str>,
    ) -> Option<Box<dyn Admitted>>;

    /// Whether a client with a verified certificate may skip SASL.
    #[doc(hidden)]
    fn takes_certificate_alone(&self) -> bool {
        false
    }
}

/// One connection. It is dropped when that ends.
pub trait Admitted {
    /// Completes when the connection must be closed.
    fn revoked(&self) -> Pin<Box<dyn Future<Output = ()> + '_>>;

    /// How long the client's next Produce must wait.
    fn produce_pause(&self) -> Duration;

    /// Waits for the principal's earlier Produce requests. The result is dropped when this one is charged.
    #[doc(hidden)]
    fn begin_produce(&self) -> Pin<Box<dyn Future<Output = Box<dyn Any>> + '_>> {
        Box::pin(async { Box::new(()) as Box<dyn Any> })
    }

    /// Counts a Produce request against the client's rate, before its records are read.
    #[doc(hidden)]
    fn charge_produce(&self, _bytes: usize) {}

    /// Takes back the charge for a request that was discarded.
    #[doc(hidden)]
    fn refund_produce(&self, _bytes: usize) {}

    /// How long the client's next Fetch must wait.
    fn fetch_pause(&self) -> Duration;

    /// Waits until the client may have another Fetch running. The result is dropped when that is handled.
    fn begin_fetch(&self) -> Pin<Box<dyn Future<Output = Box<dyn Any>> + '_>>;
}

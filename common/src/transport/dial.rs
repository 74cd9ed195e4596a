//! Dialing: from an address to a connection, over TCP or QUIC.
//!
//! ```text
//!  name --> addresses --> TCP at each, the first to connect --> handshake
//!                           | refused, silent or another service
//!                           v
//!                         QUIC at each, the first to open --> TCP once more, if it had not connected
//! ```
//!
//! The second TCP attempt is for a node that has started meanwhile. Without it, every client that waited for
//! a restart would stay on QUIC.

use core::net::SocketAddr;
use core::time::Duration;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::address::Transport;
use super::context::Context;
use super::endpoint::QuicEndpoint;
use super::error::{ConnectError, ConnectFailure};
use super::unstarted::Unstarted;
use super::{CloseCode, Connection, Event, dns, host, quic, tcp};

/// The head start of an address over the next one of its name.
const ADDRESS_DELAY: Duration = Duration::from_millis(25);
/// How long [`Transport::Auto`] waits for TCP to connect. Only a firewall that drops packets takes so long.
const TCP_PATIENCE: Duration = Duration::from_millis(500);
/// The same for the second attempt, beside two round trips.
const TCP_RETRY_PATIENCE: Duration = Duration::from_millis(50);

impl QuicEndpoint {
    /// Tries the addresses (`host:port`) in turn over QUIC, each with a deadline of its own, until one opens
    /// all lanes. The IP addresses of one host are tried concurrently. Frames may reach the events before
    /// this returns: use [`dial`](Self::dial) where that matters.
    ///
    /// # Errors
    /// What happened at each address.
    pub async fn connect(&self, addresses: &[String]) -> Result<Connection, ConnectError> {
        let unstarted = establish(self, Transport::Quic, addresses, None).await?;
        let connection = unstarted.connection();
        unstarted.start(&self.context);
        Ok(connection)
    }

    /// Like [`connect`](Self::connect), on its own; the end comes as [`Event::Dialed`], before any
    /// frame of the connection.
    pub fn dial(&self, token: u64, addresses: Vec<String>) {
        self.dial_as(token, addresses, None);
    }

    /// Like [`dial`](Self::dial); the peer's certificate must have this name.
    pub fn dial_as(&self, token: u64, addresses: Vec<String>, server_name: Option<String>) {
        self.dial_over(Transport::Quic, token, addresses, server_name);
    }

    /// Like [`dial_as`](Self::dial_as), over this transport.
    pub fn dial_over(
        &self,
        transport: Transport,
        token: u64,
        addresses: Vec<String>,
        server_name: Option<String>,
    ) {
        let endpoint = self.clone();
        tokio::spawn(async move {
            let established =
                establish(&endpoint, transport, &addresses, server_name.as_deref()).await;
            let outcome = established.as_ref().map(Unstarted::connection).map_err(Clone::clone);
            let told = endpoint.context.events.send(Event::Dialed { token, outcome }).await;
            if let (Ok(()), Ok(unstarted)) = (told, established) {
                unstarted.start(&endpoint.context);
            }
        });
    }
}

/// Tries the addresses in turn.
async fn establish(
    endpoint: &QuicEndpoint,
    transport: Transport,
    addresses: &[String],
    server_name: Option<&str>,
) -> Result<Unstarted, ConnectError> {
    let mut attempts = Vec::new();
    for address in addresses {
        let mut dial = Dial { endpoint, address, server_name, attempts: &mut attempts };
        match dial.run(transport).await {
            Ok(Some(unstarted)) => return Ok(unstarted),
            Ok(None) => {}
            Err(failure) => attempts.push((address.clone(), failure)),
        }
    }
    Err(ConnectError { attempts })
}

/// The attempts at one `host:port`. Its methods record each failure and then return `None`.
struct Dial<'a> {
    endpoint: &'a QuicEndpoint,
    address: &'a str,
    server_name: Option<&'a str>,
    attempts: &'a mut Vec<(String, ConnectFailure)>,
}

impl Dial<'_> {
    async fn run(&mut self, transport: Transport) -> Result<Option<Unstarted>, ConnectFailure> {
        let context = &self.endpoint.context;
        let deadline = context.options.attempt_deadline;
        let name = self.endpoint.dialing()?.server_name.as_deref();
        let name = self.server_name.or(name).unwrap_or_else(|| host(self.address));
        let slot = Arc::clone(&context.dials).try_acquire_owned();
        let slot = slot.map_err(|_| ConnectFailure::TooMany(context.options.connections_max))?;
        let dns::Name { addresses: remotes, failure, .. } =
            dns::resolve(self.address, deadline).await;
        self.attempts.extend(failure.map(|failure| (self.address.to_owned(), failure)));
        let over_tcp =
            |opened, slot| Unstarted::Tcp(tcp::Unstarted::new(context, opened, vec![slot]));

        let mut retries_tcp = false;
        if transport != Transport::Quic {
            let patience =
                if transport == Transport::Tcp { deadline } else { TCP_PATIENCE.min(deadline) };
            let connected = self.connect_tcp(&remotes, patience).await;
            retries_tcp = connected.is_none();
            if let Some(opened) = self.open_tcp(connected, name).await {
                return Ok(Some(over_tcp(opened, slot)));
            }
            if transport == Transport::Tcp {
                return Ok(None);
            }
        }
        let open = |remote| self.endpoint.clone().open_quic(remote, name.to_owned());
        let Some((remote, (quinn, lanes))) = self.race(Transport::Quic, &remotes, open).await
        else {
            return Ok(None);
        };
        if retries_tcp {
            let connected = self.connect_tcp(&[remote], TCP_RETRY_PATIENCE + 2 * quinn.rtt()).await;
            if let Some(opened) = self.open_tcp(connected, name).await {
                quinn.close(CloseCode::REPLACED.into(), b"replaced by a TCP connection");
                return Ok(Some(over_tcp(opened, slot)));
            }
        }
        Ok(Some(Unstarted::Quic(quic::Unstarted::new(context, quinn, lanes, vec![slot]))))
    }

    async fn connect_tcp(
        &mut self,
        remotes: &[SocketAddr],
        patience: Duration,
    ) -> Option<(SocketAddr, TcpStream)> {
        let connect = |remote| async move {
            let connected = timeout(patience, tcp::dial(remote)).await;
            let connected = connected.map_err(|_| ConnectFailure::Deadline(patience))?;
            connected.map_err(|error| ConnectFailure::Local(error.to_string()))
        };
        self.race(Transport::Tcp, remotes, connect).await
    }

    async fn open_tcp(
        &mut self,
        connected: Option<(SocketAddr, TcpStream)>,
        name: &str,
    ) -> Option<tcp::Opened> {
        let ((remote, stream), endpoint) = (connected?, self.endpoint);
        let Context { options, .. } = &*endpoint.context;
        let opening = async {
            let name = ServerName::try_from(name.to_owned());
            let name = name.map_err(|error| ConnectFailure::Local(error.to_string()))?;
            let config = endpoint.dialing()?.tcp_config(options);
            let opening = tcp::connect(stream, config, name, &endpoint.context);
            let opened = timeout(options.attempt_deadline, opening).await;
            let opened = opened.map_err(|_| ConnectFailure::Deadline(options.attempt_deadline))?;
            opened.map_err(ConnectFailure::Closed)
        };
        opening.await.map_err(|failure| self.record(Transport::Tcp, remote, failure)).ok()
    }

    /// Starts an attempt at each address: the next one after [`ADDRESS_DELAY`], or when one has failed.
    /// The first success cancels the others.
    async fn race<T: Send + 'static, F>(
        &mut self,
        transport: Transport,
        remotes: &[SocketAddr],
        attempt: impl Fn(SocketAddr) -> F,
    ) -> Option<(SocketAddr, T)>
    where
        F: Future<Output = Result<T, ConnectFailure>> + Send + 'static,
    {
        let admission = &self.endpoint.context.admission;
        remotes.iter().for_each(|remote| admission.note_node(transport, *remote));
        let (mut waiting, mut running) = (remotes.iter().copied(), JoinSet::new());
        loop {
            if let Some(remote) = waiting.next() {
                let attempt = attempt(remote);
                running.spawn(async move { (remote, attempt.await) });
            }
            tokio::select! {
                biased;
                ended = running.join_next() => match ended?.ok()? {
                    (remote, Ok(connected)) => return Some((remote, connected)),
                    (remote, Err(failure)) => self.record(transport, remote, failure),
                },
                () = sleep(ADDRESS_DELAY), if waiting.len() > 0 => {}
            }
        }
    }

    fn record(&mut self, transport: Transport, remote: SocketAddr, failure: ConnectFailure) {
        let (address, remote) = (self.address, remote.to_string());
        let scheme = if transport == Transport::Tcp { "tcp://" } else { "" };
        let resolved = if remote == address { String::new() } else { format!(" ({remote})") };
        self.attempts.push((format!("{scheme}{address}{resolved}"), failure));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Options;
    use super::super::rig::{Certificates, HANG, Side};
    use super::*;

    #[test]
    fn a_scheme_names_the_transport() {
        assert_eq!(Transport::split("tcp://db:1"), (Transport::Tcp, "db:1"));
        assert_eq!(Transport::split("QUIC://[::1]:1"), (Transport::Quic, "[::1]:1"));
        assert_eq!(Transport::split("db:1"), (Transport::Auto, "db:1"));
        assert_eq!(Transport::split("http://db:1"), (Transport::Auto, "http://db:1"));
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hold_up_the_next_one_of_its_name() {
        let certificates = Certificates::new();
        let server = Side::server(&certificates, Options::default());
        let patient = Options { attempt_deadline: 10 * HANG, ..Options::default() };
        let endpoint = &Side::client(&certificates, patient);
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let remotes = [silent.local_addr().unwrap(), server.endpoint.local_addr().unwrap()];
        let (endpoint, attempts) = (&endpoint.endpoint, &mut Vec::new());
        let mut dial = Dial { endpoint, address: "localhost:1", server_name: None, attempts };
        let open = |remote| endpoint.clone().open_quic(remote, "localhost".to_owned());
        let won = timeout(HANG, dial.race(Transport::Quic, &remotes, open)).await.unwrap();
        assert_eq!(won.unwrap().0, remotes[1]);
    }
}

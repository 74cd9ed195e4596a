//! Endpoints on loopback, for the tests of both transports.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::tls::{ClientTls, Development, Identity, ServerTls};
use super::*;

/// Far above what any test needs: only a hang reaches it.
pub(super) const HANG: Duration = Duration::from_secs(60);

/// A certificate directory with the server and the client sides of it.
pub(super) struct Certificates {
    _directory: TempDir,
    development: Development,
}

impl Certificates {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let development = Development::open(&directory.path().join("tls"), &[]).unwrap();
        Self { _directory: directory, development }
    }

    pub(super) fn server(&self) -> ServerTls {
        self.development.server()
    }

    pub(super) fn client(&self) -> ClientTls {
        self.development.client()
    }
}

pub(super) struct Side {
    pub(super) endpoint: QuicEndpoint,
    pub(super) events: mpsc::Receiver<Event>,
}

impl Side {
    pub(super) fn server(certificates: &Certificates, options: Options) -> Self {
        Self::server_with(&certificates.server(), options)
    }

    pub(super) fn server_with(tls: &ServerTls, options: Options) -> Self {
        Self::server_on("127.0.0.1:0", tls, options)
    }

    pub(super) fn server_on(address: &str, tls: &ServerTls, options: Options) -> Self {
        let address = address.parse().unwrap();
        let (endpoint, events) = QuicEndpoint::server(address, tls, None, options).unwrap();
        Self { endpoint, events }
    }

    pub(super) fn client(certificates: &Certificates, options: Options) -> Self {
        Self::client_with(&certificates.client(), options)
    }

    pub(super) fn client_with(tls: &ClientTls, options: Options) -> Self {
        let (endpoint, events) = QuicEndpoint::client(tls, options).unwrap();
        Self { endpoint, events }
    }

    pub(super) fn address(&self) -> String {
        self.endpoint.local_addr().unwrap().to_string()
    }

    pub(super) async fn connect(&self, server: &Self) -> Connection {
        self.endpoint.connect(&[server.address()]).await.unwrap()
    }

    pub(super) async fn failure(&self, server: &Self) -> ConnectFailure {
        let error = self.endpoint.connect(&[server.address()]).await.unwrap_err();
        assert_eq!(error.attempts.len(), 1, "{error}");
        error.attempts.into_iter().next().unwrap().1
    }

    pub(super) async fn next(&mut self) -> Event {
        timeout(HANG, self.events.recv()).await.expect("an event comes").unwrap()
    }

    pub(super) async fn opened(&mut self) -> Connection {
        match self.next().await {
            Event::Opened(connection) => connection,
            other => panic!("{other:?} instead of Opened"),
        }
    }

    pub(super) async fn closed(&mut self, connection: &Connection) -> CloseReason {
        match self.next().await {
            Event::Closed { connection: closed, reason } if closed == connection.id() => reason,
            other => panic!("{other:?} instead of Closed"),
        }
    }

    pub(super) async fn refused(&mut self) -> CloseReason {
        match self.next().await {
            Event::Refused { reason, .. } => reason,
            other => panic!("{other:?} instead of Refused"),
        }
    }

    /// The next `count` frames of one lane.
    pub(super) async fn frames(&mut self, lane: Lane, count: usize) -> Vec<Bytes> {
        let mut frames = Vec::new();
        while frames.len() < count {
            match self.next().await {
                Event::Frames(inbound) if inbound.lane == lane => {
                    frames.extend(inbound.into_frames());
                }
                other => panic!("{other:?} instead of frames of {lane:?}"),
            }
        }
        assert_eq!(frames.len(), count);
        frames
    }

    /// Sends back every frame on its lane until the receiver of events ends.
    pub(super) fn echo(mut self) {
        tokio::spawn(async move {
            let mut connections = BTreeMap::new();
            while let Some(event) = self.events.recv().await {
                match event {
                    Event::Opened(connection) => {
                        connections.insert(connection.id(), connection);
                    }
                    Event::Frames(inbound) => {
                        let (id, lane) = (inbound.connection, inbound.lane);
                        for frame in inbound.into_frames() {
                            while connections[&id].try_send(lane, frame.clone()).is_err() {
                                tokio::task::yield_now().await;
                            }
                        }
                    }
                    Event::Closed { connection, .. } => drop(connections.remove(&connection)),
                    Event::Dialed { .. } | Event::Refused { .. } => {}
                }
            }
        });
    }
}

pub(super) fn frame(bytes: usize, number: u32) -> Bytes {
    let mut frame = BytesMut::with_capacity(bytes);
    frame.put_u32_le(bytes as u32);
    frame.put_u32_le(number);
    frame.resize(bytes, number as u8);
    frame.freeze()
}

pub(super) fn is_peer_protocol_close(reason: &CloseReason) -> bool {
    matches!(reason, CloseReason::PeerClosed { code: CloseCode::PROTOCOL, .. })
}

impl Certificates {
    /// An identity of a CA that nobody trusts. Its directory stays until the test process ends.
    pub(super) fn new_identity() -> Identity {
        let directory = tempfile::tempdir().unwrap().keep();
        let development = Development::open(&directory.join("tls"), &[]).unwrap();
        development.server().identity
    }
}

//! The interface between the loop and a service: a thread beside it that is a client of the cluster.

use std::sync::Arc;
use std::task::{Context, Poll};

use common::archive::Response;
use common::internal::Settings;
use common::transport::ConnectionId;
use common::wire::Envelope;
use common::{Endpoint, Halt, Message};
use kafka_listener::Users;
use node::ArchiveRequestId;
use rustls::ServerConfig;
use status::Status;
use tokio::sync::mpsc;

use crate::access::Names;
use crate::http::StatusRequest;

/// No method waits for the thread. Dropping a service ends it.
pub(super) trait Service {
    /// Called once, when the node's first epoch serves.
    fn serve(&mut self) -> Result<(), Halt> {
        Ok(())
    }

    /// After `None`, the next event wakes `cx`.
    fn poll_event(&mut self, _cx: &mut Context<'_>) -> Option<ServiceEvent> {
        None
    }

    /// Applies to new connections, if the service uses TLS.
    fn replace_tls(&mut self, _tls: &ListenerTls) {}

    /// Applies if the service uses SASL.
    fn replace_users(&mut self, _users: &Users) {}

    /// Called before [`Service::serve`], and when the cluster's settings may have changed.
    fn apply_settings(&mut self, _settings: &Settings) {}

    /// Fills in its part of the status.
    fn report(&self, _status: &mut Status) {}
}

/// What a service needs from the loop.
pub(super) enum ServiceEvent {
    Status(StatusRequest),
    Names(Result<Names, String>),
    /// For clients.
    Responses(Vec<(Endpoint, Message)>),
    /// A message that the service has held, to be dispatched now.
    Checked(ConnectionId, Box<Envelope>),
    Archive(ArchiveRequestId, Response),
    /// The start or the stop of the node may be able to go on.
    Progress,
    Halt(Halt),
}

/// The node's certificate and CAs, for TCP listeners.
pub(super) struct ListenerTls {
    /// Requires a client certificate, if there is a client CA.
    pub(super) strict: Arc<ServerConfig>,
    pub(super) optional_client_auth: Arc<ServerConfig>,
}

/// For [`Service::poll_event`]: a closed channel has no events.
pub(super) fn receive<T>(channel: &mut mpsc::Receiver<T>, cx: &mut Context<'_>) -> Option<T> {
    match channel.poll_recv(cx) {
        Poll::Ready(item) => item,
        Poll::Pending => None,
    }
}

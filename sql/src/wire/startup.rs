//! The start of a connection: TLS, the login, and requests to cancel another connection's statement.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use passwords::{Challenge, Hash, Users};
use pgwire::messages::response::{GssEncResponse, SslResponse};
use pgwire::messages::startup::{
    Authentication, BackendKeyData, NegotiateProtocolVersion, PasswordMessageFamily, SecretKey,
    Startup,
};
use pgwire::messages::{
    PgWireFrontendMessage as Message, SslNegotiationMetaMessage as Negotiation,
};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::socket::Socket;
use super::{Failure, Outcome, violation};
use crate::access::Access;
use crate::error::{Error, Result, fail, unsupported};
use crate::lock;
use crate::session::Session;
use crate::settings::Settings;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Slows down password guessing.
const FAILURE_DELAY: Duration = Duration::from_millis(100);
const PROTOCOL_3_0: i32 = 3 << 16;
const EXTENSION_PREFIX: &str = "_pq_.";

pub(crate) struct Server {
    access: Access,
    /// By the random process id and secret that cancel a session's statement.
    sessions: Mutex<BTreeMap<[i32; 2], Weak<Notify>>>,
}

struct Login {
    session: Session,
    user: String,
    /// As they were at the login.
    users: Option<Arc<Users>>,
}

impl Server {
    pub(crate) fn new(access: Access) -> Self {
        Self { access, sessions: Mutex::default() }
    }

    pub(crate) async fn serve(&self, stream: TcpStream) {
        let remote = stream.peer_addr().ok().map(tracing::field::display);
        let mut socket = Socket::new(stream);
        let error = match timeout(LOGIN_TIMEOUT, Box::pin(self.start(&mut socket))).await {
            Ok(Ok(Some(Login { session, user, users }))) => tokio::select! {
                ended = Connection::new(&mut socket, session).run() => ended.err(),
                // Like any lost connection, this leaves the outcome of a commit unknown.
                () = self.access.until_revoked(&user, users) => {
                    return tracing::warn!(remote, user, "ended a session: its password is no longer valid");
                }
            },
            Ok(Ok(None)) | Err(_) => None,
            Ok(Err(Failure::Fatal(error))) => Some(error),
            Ok(Err(Failure::Refused(error))) => {
                tracing::warn!(remote, state = error.state, "refused a login: {}", error.message);
                Some(error)
            }
        };
        error.inspect(|error| socket.send_error("FATAL", error));
        let _gone = timeout(LOGIN_TIMEOUT, socket.flush()).await;
    }

    /// `None` after a request to cancel.
    async fn start(&self, socket: &mut Socket) -> Outcome<Option<Login>> {
        let mut needs_tls = self.access.options.tls_cert.is_some();
        loop {
            match socket.receive().await? {
                Message::SslNegotiation(Negotiation::PostgresSsl(_)) if needs_tls => {
                    socket.send(SslResponse::Accept);
                    socket.start_tls(self.access.tls()).await?;
                    needs_tls = false;
                }
                Message::SslNegotiation(Negotiation::PostgresSsl(_)) => {
                    socket.send(SslResponse::Refuse)
                }
                Message::SslNegotiation(Negotiation::PostgresGss(_)) => {
                    socket.send(GssEncResponse::Refuse)
                }
                Message::SslNegotiation(_) => socket.phase.awaiting_frontend_ssl = false,
                Message::CancelRequest(request) => {
                    let key = request.secret_key.as_i32().map(|secret| [request.pid, secret]);
                    if let Some(cancel) =
                        key.and_then(|key| lock(&self.sessions).get(&key)?.upgrade())
                    {
                        cancel.notify_waiters();
                    }
                    return Ok(None);
                }
                Message::Startup(_) if needs_tls => {
                    return Err(Error::new("28000", "this server needs TLS").into());
                }
                Message::Startup(startup) => return self.log_in(socket, &startup).await.map(Some),
                _ => return Err(violation("expected a startup message")),
            }
        }
    }

    async fn log_in(&self, socket: &mut Socket, startup: &Startup) -> Outcome<Login> {
        socket.phase.awaiting_frontend_startup = false;
        let extensions = Vec::from_iter(
            startup
                .parameters
                .keys()
                .filter(|of| of.starts_with(EXTENSION_PREFIX))
                .take(16)
                .map(|of| format!("{of:.63}")),
        );
        if startup.protocol_number_minor > 0 || !extensions.is_empty() {
            socket.send(NegotiateProtocolVersion::new(PROTOCOL_3_0, extensions));
        }
        let user = startup.parameters.get("user").map_or("", String::as_str);
        let users = self.access.users();
        if let Some(users) = &users
            && !knows_password(socket, users, user).await?
        {
            sleep(FAILURE_DELAY).await;
            return Err(Error::new(
                "28P01",
                format!("password authentication failed for user \"{user}\""),
            )
            .into());
        }
        socket.phase.authentication_in_progress = false;
        let session = Session::new(
            self.access.catalog(user).await?,
            settings(startup)?,
            self.access.options.timeout(),
        );
        let [pid, secret] = self.register(&session)?;
        socket.send(Authentication::Ok);
        socket.send(BackendKeyData::new(pid, SecretKey::I32(secret)));
        Ok(Login { session, user: user.into(), users })
    }

    fn register(&self, session: &Session) -> Result<[i32; 2]> {
        let mut sessions = lock(&self.sessions);
        sessions.retain(|_, cancel| cancel.strong_count() > 0);
        if sessions.len() >= self.access.options.connections_max.into() {
            fail!("53300", "too many clients: --connections-max is {}", sessions.len());
        }
        let key = [
            i32::from_le_bytes(passwords::random_bytes()) & i32::MAX,
            i32::from_le_bytes(passwords::random_bytes()),
        ];
        sessions.insert(key, Arc::downgrade(&session.cancel));
        Ok(key)
    }
}

async fn knows_password(socket: &mut Socket, users: &Users, user: &str) -> Outcome<bool> {
    socket.send(Authentication::SASL(vec![Hash::Sha256.mechanism().into()]));
    let first = sasl_message(socket)
        .await?
        .into_sasl_initial_response()
        .map_err(violation)?
        .data
        .unwrap_or_default();
    let Some((challenge, token)) =
        Challenge::new(users, Hash::Sha256, &String::from_utf8_lossy(&first), Some(user))
    else {
        return Ok(false);
    };
    socket.send(Authentication::SASLContinue(token.into()));
    let last = sasl_message(socket).await?.into_sasl_response().map_err(violation)?.data;
    let Some((_, token)) = challenge.verify(&String::from_utf8_lossy(&last)) else {
        return Ok(false);
    };
    socket.send(Authentication::SASLFinal(token.into()));
    Ok(true)
}

async fn sasl_message(socket: &mut Socket) -> Outcome<PasswordMessageFamily> {
    match socket.receive().await? {
        Message::PasswordMessageFamily(message) => Ok(message),
        _ => Err(violation("expected a SASL response")),
    }
}

fn settings(startup: &Startup) -> Result<Settings> {
    let mut given = Vec::new();
    for (name, value) in &startup.parameters {
        if name == "options" {
            for option in value.split_whitespace().filter(|word| *word != "-c") {
                let pair = option
                    .strip_prefix("--")
                    .or(option.strip_prefix("-c"))
                    .unwrap_or(option)
                    .split_once('=');
                given.push(pair.map_or_else(|| unsupported(format!("the option {option}")), Ok)?);
            }
        } else if !["user", "database"].contains(&&**name) && !name.starts_with(EXTENSION_PREFIX) {
            given.push((name, value));
        }
    }
    Settings::new(given)
}

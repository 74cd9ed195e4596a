//! SASL PLAIN (RFC 4616) and SCRAM (RFC 5802). Until it succeeds, only ApiVersions is answered.

use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka::protocol::ResponseError;
use kafka::protocol::messages::{
    ApiKey, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse,
};
use kafka::wire::Request;
use kafka::{Software, message};
use passwords::{Challenge, Hash};
use tokio::io::AsyncRead;

use crate::connection::Socket;
use crate::users::Users;
use crate::{frames, refuse};

const PLAIN: &str = "PLAIN";
/// A frame before authentication.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// Slows down password guessing.
const FAILURE_DELAY: Duration = Duration::from_millis(100);
const FAILED: &str = "authentication failed: wrong user name or password";

/// What the client's next token is.
enum Step {
    Plain,
    ScramFirst(Hash),
    ScramFinal(Challenge),
    Done { user: String },
}

/// Returns the name of the user.
pub(crate) async fn authenticate(
    socket: &mut impl Socket,
    users: &Users,
    software: &mut Software,
) -> io::Result<String> {
    let (mut step, version) = negotiate(socket, software).await?;
    loop {
        if let Step::Done { user } = step {
            return Ok(user);
        }
        let (mut token, mut out) = (read(socket).await?, BytesMut::new());
        // After a handshake of version 0, tokens are bare frames.
        let request =
            (version > 0).then(|| Request::parse(token.clone())).transpose().map_err(refuse)?;
        if let Some(request) = &request {
            expect(request, ApiKey::SaslAuthenticate)?;
            token = request.decode::<SaslAuthenticateRequest>().map_err(refuse)?.auth_bytes;
        }
        let (next, reply) =
            str::from_utf8(&token).ok().and_then(|token| step.advance(users, token)).unzip();
        match (request, reply) {
            (Some(request), reply) => {
                request.respond(&mut out, &response(reply)).map_err(refuse)?
            }
            (None, Some(reply)) => {
                out.put_u32(reply.len() as u32);
                out.put_slice(reply.as_bytes());
            }
            (None, None) => {}
        }
        if next.is_none() {
            tokio::time::sleep(FAILURE_DELAY).await;
        }
        frames::write(socket, &out).await?;
        step = next.ok_or_else(|| refuse(FAILED))?;
    }
}

/// The mechanism's first step, and the version of the handshake.
async fn negotiate(socket: &mut impl Socket, software: &mut Software) -> io::Result<(Step, i16)> {
    loop {
        let (request, mut out) =
            (Request::parse(read(socket).await?).map_err(refuse)?, BytesMut::new());
        if request.key == ApiKey::ApiVersions {
            *software = Software::of(&request);
            request.respond_api_versions(&mut out).map_err(refuse)?;
            frames::write(socket, &out).await?;
            continue;
        }
        expect(&request, ApiKey::SaslHandshake)?;
        let step =
            match request.decode::<SaslHandshakeRequest>().map_err(refuse)?.mechanism.as_str() {
                PLAIN => Some(Step::Plain),
                name => Hash::ALL
                    .into_iter()
                    .find(|hash| hash.mechanism() == name)
                    .map(Step::ScramFirst),
            };
        let response = message!(SaslHandshakeResponse {
            error_code: if step.is_some() {
                0
            } else {
                ResponseError::UnsupportedSaslMechanism.code()
            },
            mechanisms: [PLAIN]
                .into_iter()
                .chain(Hash::ALL.map(Hash::mechanism))
                .map(Into::into)
                .collect(),
        });
        request.respond(&mut out, &response).map_err(refuse)?;
        frames::write(socket, &out).await?;
        return Ok((
            step.ok_or_else(|| refuse("the SASL mechanism is not supported"))?,
            request.version,
        ));
    }
}

impl Step {
    /// The next step and the server's token, or `None` if authentication has failed.
    fn advance(self, users: &Users, token: &str) -> Option<(Self, String)> {
        match self {
            Self::Plain => {
                let [acts_as, name, password] =
                    Vec::from_iter(token.split('\0')).try_into().ok()?;
                (users.has_password(name, password) && ["", name].contains(&acts_as))
                    .then(|| (Self::Done { user: name.to_owned() }, String::new()))
            }
            Self::ScramFirst(hash) => Challenge::new(&users.0, hash, token, None)
                .map(|(challenge, reply)| (Self::ScramFinal(challenge), reply)),
            Self::ScramFinal(challenge) => {
                challenge.verify(token).map(|(user, reply)| (Self::Done { user }, reply))
            }
            Self::Done { .. } => None,
        }
    }
}

fn response(token: Option<String>) -> SaslAuthenticateResponse {
    match token {
        Some(token) => {
            message!(SaslAuthenticateResponse { auth_bytes: token.into(), error_message: None })
        }
        None => message!(SaslAuthenticateResponse {
            error_code: ResponseError::SaslAuthenticationFailed.code(),
            error_message: Some(FAILED.into()),
        }),
    }
}

fn expect(request: &Request, key: ApiKey) -> io::Result<()> {
    if request.key == key {
        Ok(())
    } else {
        Err(refuse(format!("{:?} before SASL authentication", request.key)))
    }
}

pub(crate) async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let bytes = frames::read_length(socket, FRAME_BYTES_MAX).await?;
    frames::read_body(socket, bytes).await
}

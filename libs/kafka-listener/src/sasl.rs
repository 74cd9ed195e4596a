//! SASL PLAIN (RFC 4616) and SCRAM (RFC 5802). Until it succeeds, only ApiVersions is answered.

use std::io;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine};
use bytes::{BufMut, Bytes, BytesMut};
use kafka::protocol::ResponseError;
use kafka::protocol::messages::{
    ApiKey, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse,
};
use kafka::wire::Request;
use kafka::{Software, message};
use tokio::io::AsyncRead;

use crate::connection::Socket;
use crate::runtime::random_bytes;
use crate::users::{Hash, Users, Verifier};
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
    ScramFinal {
        user: String,
        verifier: Verifier,
        binding: String,
        nonce: String,
        transcript: String,
    },
    Done {
        user: String,
    },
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
            Self::ScramFirst(hash) => scram_first(users, hash, token),
            Self::ScramFinal { user, verifier, binding, nonce, transcript } => {
                let (signed, proof) = token.rsplit_once(",p=")?;
                let echoed = signed.strip_prefix(&format!("c={binding},r="))?.split(',').next()?;
                let transcript = format!("{transcript},{signed}");
                let signature =
                    verifier.check_proof(transcript.as_bytes(), &BASE64.decode(proof).ok()?)?;
                // librdkafka before 2.6.1 repeats its own nonce in front.
                echoed
                    .ends_with(&nonce)
                    .then(|| (Self::Done { user }, format!("v={}", BASE64.encode(signature))))
            }
            Self::Done { .. } => None,
        }
    }
}

fn scram_first(users: &Users, hash: Hash, token: &str) -> Option<(Step, String)> {
    let (acts_as, bare) = token.strip_prefix("n,").or(token.strip_prefix("y,"))?.split_once(',')?;
    let mut fields = bare.split(',');
    let (name, client_nonce) =
        (fields.next()?.strip_prefix("n=")?, fields.next()?.strip_prefix("r=")?);
    if !acts_as.is_empty() && acts_as.strip_prefix("a=") != Some(name) {
        return None;
    }
    let user = name.replace("=2C", ",").replace("=3D", "=");
    let verifier = users.verifier(&user, hash);
    let nonce = format!("{client_nonce}{:032x}", u128::from_le_bytes(random_bytes()));
    let challenge =
        format!("r={nonce},s={},i={}", BASE64.encode(&verifier.salt), verifier.iterations);
    let (binding, transcript) =
        (BASE64.encode(token.strip_suffix(bare)?), format!("{bare},{challenge}"));
    Some((Step::ScramFinal { user, verifier, binding, nonce, transcript }, challenge))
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

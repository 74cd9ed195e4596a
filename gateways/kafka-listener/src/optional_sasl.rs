//! Finds out whether a client with a certificate also logs in. Its first request after ApiVersions tells.

use std::io::{self, Cursor};
use std::time::Duration;

use kafka::Software;
use kafka::protocol::messages::ApiKey;
use kafka::wire::Request;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use crate::connection::{Socket, api_key};
use crate::{Server, frames, refuse, sasl};

const LENGTH_BYTES: usize = 4;
/// The length and the API key.
const HEAD_BYTES: u64 = 6;
/// A client that logs in does so at once, and another may stay idle.
const LOGIN_WAIT: Duration = Duration::from_secs(5);

/// Answers ApiVersions. Returns the socket at the start of the next request, and whether that begins SASL.
pub(crate) async fn detect(
    server: &Server,
    mut socket: Box<dyn Socket>,
    software: &mut Software,
) -> io::Result<(Box<dyn Socket>, bool)> {
    loop {
        let mut head = Vec::new();
        timeout(LOGIN_WAIT, (&mut socket).take(HEAD_BYTES).read_to_end(&mut head))
            .await
            .unwrap_or(Ok(0))?;
        let key = head.get(LENGTH_BYTES..).and_then(api_key);
        if key != Some(ApiKey::ApiVersions) {
            let (reader, writer) = tokio::io::split(socket);
            let socket = tokio::io::join(Cursor::new(head).chain(reader), writer);
            return Ok((Box::new(socket), key == Some(ApiKey::SaslHandshake)));
        }
        let frame = sasl::read(&mut Cursor::new(head).chain(&mut socket)).await?;
        *software = Software::of(&Request::parse(frame.clone()).map_err(refuse)?);
        // The gateway adds its features, for which a client without SASL does not ask again.
        let mut connection = kafka::Connection::new(server.gateway.clone(), String::new());
        let handled = connection.handle(&[frame]).await.map_err(refuse)?;
        frames::write(&mut socket, &handled.responses).await?;
    }
}

//! A buffered connection to a database, and checked reading of its messages.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Error, Result};
use bytes::BytesMut;
use common::{Code, Refusal};
use db_connect::libpq;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::SslMode;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::coalesce::Coalescing;
use super::database::{interrupted, is_interruption, unexpected};
use crate::runtime::timeout;

/// The limit of both databases for one message.
pub(super) const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// The time for connecting and logging in to one host.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE: Duration = Duration::from_secs(10);
const FIRST_REPORT: Duration = Duration::from_secs(5);
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Both databases send heartbeats, so a feed that is silent for this long is dead.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(120);
const READ_BYTES: usize = 256 << 10;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

pub(super) struct Socket {
    stream: Box<dyn Stream>,
    pub(super) input: BytesMut,
}

impl Socket {
    /// Connects to a host, or to a Unix socket if `host` is a path.
    pub(super) async fn connect(host: &str, port: u16) -> Result<Self> {
        if host.starts_with('/') {
            let stream = UnixStream::connect(host).await;
            return Ok(Self::new(stream.map_err(|error| interrupted(format!("{host}: {error}")))?));
        }
        let failed = |error| interrupted(format!("{host}, port {port}: {error}"));
        let stream = TcpStream::connect((host, port)).await.map_err(failed)?;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive).map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        Ok(Self::new(Coalescing::new(stream)))
    }

    fn new(stream: impl Stream + 'static) -> Self {
        Self { stream: Box::new(stream), input: BytesMut::new() }
    }

    /// Returns the server's certificate too. Buffered plaintext is dropped, so it cannot pass as encrypted.
    pub(super) async fn start_tls(
        self,
        config: &ClientConfig,
        host: &str,
    ) -> Result<(Self, Option<Vec<u8>>)> {
        let name = ServerName::try_from(host.to_owned())?;
        let connector = TlsConnector::from(Arc::new(config.clone()));
        let stream = connector.connect(name, self.stream).await.map_err(tls_error)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = chain.first().map(|certificate| certificate.to_vec());
        Ok((Self::new(stream), certificate))
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await.map_err(interrupted)?;
        self.stream.flush().await.map_err(interrupted)
    }

    /// Adds at least one byte to `input`. Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<()> {
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await.map_err(interrupted)? {
            0 => Err(interrupted("it closed the connection")),
            _ => Ok(()),
        }
    }
}

/// The first host and mode that succeed. If all fail, a transient error wins: that host may come back.
pub(super) async fn first_login<'a, H: Copy, T>(
    hosts: impl IntoIterator<Item = (H, &'a [SslMode])>,
    log_in: impl AsyncFn(H, SslMode) -> Result<T>,
) -> Result<T> {
    let mut errors = Vec::<Error>::new();
    for (host, modes) in hosts {
        for (index, mode) in modes.iter().copied().enumerate() {
            match within(LOGIN_TIMEOUT, log_in(host, mode)).await {
                Ok(connection) => {
                    if let Some(error) =
                        errors.last().filter(|_| index > 0 && mode == SslMode::Disable)
                    {
                        libpq::warn_of_plaintext(error);
                    }
                    return Ok(connection);
                }
                Err(error) => errors.push(error),
            }
            // A server that comes up between two attempts must not be reached in plaintext.
            if errors.last().is_some_and(is_interruption) {
                break;
            }
        }
    }
    Err(errors.into_iter().min_by_key(|error| !is_interruption(error)).expect("a URL has a host"))
}

/// Awaits `request`, and warns at intervals that it waits for `what`.
pub(super) async fn reporting<T>(what: &str, request: impl Future<Output = T>) -> T {
    let (mut request, mut interval) = (std::pin::pin!(request), FIRST_REPORT);
    loop {
        match timeout(interval, request.as_mut()).await {
            Ok(outcome) => return outcome,
            Err(_) => tracing::warn!("no changes are captured while waiting for {what}"),
        }
        interval = REPORT_INTERVAL;
    }
}

pub(super) async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    let outcome = timeout(limit, request).await;
    outcome.map_err(|_| interrupted(format!("no response within {limit:?}")))?
}

fn tls_error(error: std::io::Error) -> Error {
    if error.kind() != std::io::ErrorKind::InvalidData {
        return interrupted(error);
    }
    Refusal::new(Code::SourceRefused, format!("TLS: {error}; check sslmode and sslrootcert")).into()
}

pub(super) fn utf8(bytes: &[u8]) -> Result<&str> {
    str::from_utf8(bytes).map_err(|_| unexpected("text that is not UTF-8"))
}

/// The unread part of a message.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8]> {
        self.0.split_off(..count).ok_or_else(|| unexpected("a truncated message"))
    }

    pub(super) fn byte(&mut self) -> Result<u8> {
        Ok(self.take(1)?[0])
    }

    pub(super) fn big_endian(&mut self, bytes: usize) -> Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// The first fields of a result row, with NULL as an empty string.
    pub(super) fn texts<const N: usize>(
        mut self,
        field: impl Fn(&mut Self) -> Result<Option<&'a [u8]>>,
    ) -> Result<[String; N]> {
        let mut texts = [const { String::new() }; N];
        for text in &mut texts {
            text.push_str(&String::from_utf8_lossy(field(&mut self)?.unwrap_or_default()));
        }
        Ok(texts)
    }

    /// Bytes up to a zero, which is consumed too.
    pub(super) fn terminated(&mut self) -> Result<&'a [u8]> {
        let text = self.take(self.0.iter().take_while(|byte| **byte != 0).count())?;
        self.byte().map(|_| text)
    }
}

//! A pipelining connection that speaks RESP2, the Redis protocol.
//!
//! The requests of all callers that are ready leave in one write, as with `redis-benchmark -P`.

use std::collections::VecDeque;
use std::io::Write as _;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::TlsConnector;

use crate::{Options, tls};

/// Requests that wait to be written; further callers wait.
const QUEUED_MAX: usize = 1024;
const READ_BYTES: usize = 16 << 10;

/// A server's address, and whether to use TLS.
pub(crate) struct Connector {
    address: String,
    tls: Option<TlsConnector>,
}

impl Connector {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        let tls = options.tls_ca.as_deref().map(tls::client).transpose()?;
        Ok(Self { address: options.address.clone(), tls: tls.map(|tls| Arc::new(tls).into()) })
    }

    pub(crate) async fn open(&self) -> Result<Connection> {
        let socket = TcpStream::connect(&self.address).await?;
        socket.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Connection::start(socket)) };
        let name = socket.peer_addr()?.ip().into();
        Ok(Connection::start(
            tls.connect(name, BufReader::with_capacity(READ_BYTES, socket)).await?,
        ))
    }
}

pub(crate) struct Connection {
    requests: mpsc::Sender<(Pipeline, Responder)>,
}

type Responder = oneshot::Sender<Result<Reply>>;

impl Connection {
    fn start(socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        let (requests, queue) = mpsc::channel(QUEUED_MAX);
        tokio::spawn(async move {
            let mut waiting = VecDeque::new();
            if let Err(error) = drive(socket, queue, &mut waiting).await {
                for (_, responder) in waiting {
                    let _ = responder.send(Err(anyhow!("{error:#}")));
                }
            }
        });
        Self { requests }
    }

    /// Returns the reply to the last command. An error reply to any command ends the connection.
    pub(crate) async fn send(&self, pipeline: Pipeline) -> Result<Reply> {
        let (responder, reply) = oneshot::channel();
        self.requests.send((pipeline, responder)).await.ok().context("the connection is closed")?;
        reply.await.context("the connection is closed")?
    }
}

/// Encoded commands that are sent together.
#[derive(Default)]
pub(crate) struct Pipeline {
    bytes: Vec<u8>,
    commands: usize,
}

impl Pipeline {
    pub(crate) fn of(command: &[&[u8]]) -> Self {
        let mut pipeline = Self::default();
        pipeline.push(command);
        pipeline
    }

    /// One request in another encoding, which has one reply.
    pub(crate) const fn encoded(bytes: Vec<u8>) -> Self {
        Self { bytes, commands: 1 }
    }

    pub(crate) fn push(&mut self, command: &[&[u8]]) {
        self.commands += 1;
        self.bytes.reserve(command.iter().map(|word| word.len() + 16).sum());
        // Writing to a vector cannot fail.
        let _ = write!(self.bytes, "*{}\r\n", command.len());
        for word in command {
            let _ = write!(self.bytes, "${}\r\n", word.len());
            self.bytes.extend_from_slice(word);
            self.bytes.extend_from_slice(b"\r\n");
        }
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Null,
    Status,
    Integer(i64),
    String(Vec<u8>),
    Array(Vec<Self>),
}

impl Reply {
    pub(crate) fn into_strings(self) -> Result<Vec<Vec<u8>>> {
        self.into_items()?.into_iter().map(Self::into_string).collect()
    }

    pub(crate) fn into_items(self) -> Result<Vec<Self>> {
        let Self::Array(items) = self else { bail!("expected an array, got {self:?}") };
        Ok(items)
    }

    pub(crate) fn into_string(self) -> Result<Vec<u8>> {
        let Self::String(bytes) = self else { bail!("expected a string, got {self:?}") };
        Ok(bytes)
    }

    pub(crate) fn into_count(self) -> Result<u64> {
        let Self::Integer(count) = self else { bail!("expected a number, got {self:?}") };
        Ok(count.try_into()?)
    }
}

/// `waiting` has each request's count of outstanding replies, in the order sent.
async fn drive(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<(Pipeline, Responder)>,
    waiting: &mut VecDeque<(usize, Responder)>,
) -> Result<()> {
    let (mut requests, mut output, mut input) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        input.reserve(READ_BYTES);
        tokio::select! {
            biased;
            count = queue.recv_many(&mut requests, QUEUED_MAX) => {
                if count == 0 {
                    return Ok(());
                }
                output.clear();
                for (pipeline, responder) in requests.drain(..) {
                    output.extend_from_slice(&pipeline.bytes);
                    waiting.push_back((pipeline.commands, responder));
                }
                // Cannot deadlock: Redis keeps reading while its replies queue up.
                socket.write_all(&output).await?;
                socket.flush().await?;
            }
            count = socket.read_buf(&mut input), if !waiting.is_empty() => {
                if count? == 0 {
                    bail!("the server closed the connection");
                }
                let used = deliver(&input, waiting)?;
                input.drain(..used);
            }
        }
    }
}

/// Answers the requests whose replies are complete, and returns the bytes used.
fn deliver(input: &[u8], waiting: &mut VecDeque<(usize, Responder)>) -> Result<usize> {
    let mut unread = input;
    while let Some((reply, rest)) = parse(unread)? {
        unread = rest;
        waiting.front_mut().context("a reply without a request")?.0 -= 1;
        if let Some((_, responder)) = waiting.pop_front_if(|(outstanding, _)| *outstanding == 0) {
            let _ = responder.send(Ok(reply));
        }
    }
    Ok(input.len() - unread.len())
}

/// The first reply and the bytes after it, or `None` if it is incomplete.
fn parse(input: &[u8]) -> Result<Option<(Reply, &[u8])>> {
    let Some(end) = input.windows(2).position(|pair| pair == b"\r\n") else { return Ok(None) };
    let (kind, line) = input[..end].split_first().context("an empty reply")?;
    let (line, mut rest) = (str::from_utf8(line)?, &input[end + 2..]);
    let reply = match kind {
        b'+' => Reply::Status,
        b':' => Reply::Integer(line.parse()?),
        b'$' | b'*' if line == "-1" => Reply::Null,
        b'$' => {
            let length: usize = line.parse()?;
            let Some((string, after)) = rest.split_at_checked(length + 2) else { return Ok(None) };
            rest = after;
            Reply::String(string[..length].to_vec())
        }
        b'*' => {
            let mut items = Vec::new();
            for _ in 0..line.parse::<usize>()? {
                let Some((item, after)) = parse(rest)? else { return Ok(None) };
                items.push(item);
                rest = after;
            }
            Reply::Array(items)
        }
        _ => bail!("Redis replied {}{line}", char::from(*kind)),
    };
    Ok(Some((reply, rest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_parsed_only_once_it_is_complete() -> Result<()> {
        let input = b"*4\r\n+OK\r\n:7\r\n$-1\r\n$2\r\n\r\n\r\n";
        for length in 0..input.len() {
            assert_eq!(parse(&input[..length])?, None, "{length} bytes");
        }
        let items = [Reply::Status, Reply::Integer(7), Reply::Null, Reply::String(b"\r\n".into())];
        assert_eq!(parse(input)?, Some((Reply::Array(items.into()), &[][..])));
        assert!(parse(b"*1\r\n-ERR inside EXEC\r\n").is_err());
        Ok(())
    }
}

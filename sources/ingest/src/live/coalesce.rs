//! A TCP stream that reads a flow of small packets in batches.
//!
//! PostgreSQL sends each change in its own packet, and waking the reader for each one costs both sides more
//! than decoding it. A timer alone does not help, because a socket that is registered with epoll wakes its
//! thread even if no task reads it. So the socket leaves the runtime during a pause.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

/// Reads after a write that never pause, so that queries are not delayed.
const PROMPT_READS: u32 = 8;
/// After a larger read, a pause could fill the receive window.
const SMALL_READ_BYTES: usize = 32 << 10;
const PAUSE: Duration = Duration::from_millis(1);

/// At most one of `active` and `paused` is set; neither after a failure to switch.
pub(super) struct Coalescing {
    active: Option<TcpStream>,
    paused: Option<(std::net::TcpStream, Pin<Box<Sleep>>)>,
    prompt_reads: u32,
}

impl Coalescing {
    pub(super) const fn new(stream: TcpStream) -> Self {
        Self { active: Some(stream), paused: None, prompt_reads: PROMPT_READS }
    }

    fn resume(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if let Some((stream, _)) = self.paused.take() {
            self.active = Some(TcpStream::from_std(stream)?);
        }
        self.active.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for Coalescing {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some((_, pause)) = &mut self.paused {
            ready!(pause.as_mut().poll(cx));
        }
        let room = buffer.remaining();
        ready!(self.resume()?.poll_read(cx, buffer))?;
        let is_small = room - buffer.remaining() < room.min(SMALL_READ_BYTES);
        if self.prompt_reads > 0 {
            self.prompt_reads -= 1;
        } else if is_small && let Some(stream) = self.active.take() {
            self.paused = Some((stream.into_std()?, Box::pin(sleep(PAUSE))));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Coalescing {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.prompt_reads = PROMPT_READS;
        self.resume()?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.resume()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.resume()?.poll_shutdown(cx)
    }
}

//! The UDP socket of an endpoint. It differs from quinn's own in two ways.
//!
//! ```text
//!  readable --> recvmmsg fills every buffer --> call it again
//!               it fills fewer              --> wait (quinn's socket calls it again)
//! ```
//!
//! * **It does not read a drained socket.** With few packets in flight, every second call would find nothing,
//!   on both sides of a commit. That costs 4 % of the latency of a single commit.
//! * **Its buffers are small.** Quinn reserves room for 64 of the largest packets in each of its 32 buffers,
//!   because the kernel may coalesce packets of one sender. But packets of the loopback's size are never
//!   coalesced, and smaller ones only up to that size. So 2 MiB suffice, where quinn would take 128 MiB.

use std::fmt;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;

/// Bytes of a received datagram, and of all that the kernel joins into one: no IP packet has more.
pub(super) const RECEIVED_BYTES_MAX: u16 = 65_527;

/// Whether one call receives all there is, if there is room. Other systems receive one packet a call.
const TAKES_ALL: bool = cfg!(any(target_os = "linux", target_os = "android"));

#[derive(Debug)]
struct Socket {
    inner: tokio::net::UdpSocket,
    state: UdpSocketState,
}

/// The socket as quinn takes it. It must not block. To be called within a tokio runtime.
pub(in crate::transport) fn wrap(socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let state = UdpSocketState::new((&socket).into())?;
    Ok(Arc::new(Socket { inner: tokio::net::UdpSocket::from_std(socket)?, state }))
}

impl Socket {
    /// Receives what there is, up to the number of buffers.
    fn try_receive(
        &self,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let mut last_packets = None;
        let received = self.inner.try_io(Interest::READABLE, || {
            let count = self.state.recv((&self.inner).into(), buffers, meta)?;
            if count == buffers.len() || !TAKES_ALL {
                return Ok(count);
            }
            // So tokio takes the socket for empty. Whatever has come since then makes it readable again.
            last_packets = Some(count);
            Err(ErrorKind::WouldBlock.into())
        });
        last_packets.map_or(received, Ok)
    }

    /// Whether the send buffer had room when the system last told of it.
    fn has_room(&self) -> bool {
        self.inner.try_io(Interest::WRITABLE, || Ok(())).is_ok()
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(RoomPoller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = || self.state.send((&self.inner).into(), transmit);
        self.inner.try_io(Interest::WRITABLE, send)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.inner.poll_recv_ready(cx))?;
            // An error is one packet's, like a peer's "port unreachable", and has been taken with it.
            if let Ok(count) = self.try_receive(buffers, meta) {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        1
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

type Waiting = Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>;

/// How one connection waits for room in the send buffer.
struct RoomPoller {
    socket: Arc<Socket>,
    waiting: Option<Waiting>,
}

impl UdpPoller for RoomPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Quinn asks before every packet, and hardly ever has to wait.
        if self.waiting.is_none() && self.socket.has_room() {
            return Poll::Ready(Ok(()));
        }
        let Self { socket, waiting } = &mut *self;
        let writable = || {
            let socket = Arc::clone(socket);
            Box::pin(async move { socket.inner.writable().await }) as Waiting
        };
        let outcome = ready!(waiting.get_or_insert_with(writable).as_mut().poll(cx));
        self.waiting = None;
        Poll::Ready(outcome)
    }
}

impl fmt::Debug for RoomPoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { socket, waiting } = self;
        let is_waiting = waiting.is_some();
        f.debug_struct("RoomPoller")
            .field("socket", socket)
            .field("is_waiting", &is_waiting)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;
    use std::future::poll_fn;

    use super::super::tuning;
    use super::*;

    /// What quinn asks for at once.
    const BUFFERS: usize = 32;

    /// A plain socket that sends, and an endpoint's that receives.
    fn pair() -> (UdpSocket, Arc<dyn AsyncUdpSocket>) {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let receiver = tuning::socket(loopback).and_then(wrap);
        (UdpSocket::bind(loopback).unwrap(), receiver.unwrap())
    }

    /// The first bytes of the packets that one call receives.
    async fn receive(socket: &Arc<dyn AsyncUdpSocket>) -> Vec<u8> {
        let mut space = vec![0; BUFFERS * 8];
        let mut buffers: Vec<_> = space.chunks_mut(8).map(IoSliceMut::new).collect();
        let mut meta = [RecvMeta::default(); BUFFERS];
        let received = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta));
        let count = tokio::time::timeout(Duration::from_secs(60), received).await;
        let count = count.expect("packets wait").unwrap();
        assert!(meta[..count].iter().all(|meta| meta.len == 1), "{meta:?}");
        buffers[..count].iter().map(|buffer| buffer[0]).collect()
    }

    #[tokio::test]
    async fn every_packet_comes_whether_the_buffers_were_full_or_not() {
        let (sender, socket) = pair();
        // Fewer than there is room for, exactly as many, more; each time after the socket was found empty.
        for count in [1, 31, 32, 33, 64, 100, 1] {
            let packets: Vec<u8> = (0..count).collect();
            for packet in &packets {
                sender.send_to(&[*packet], socket.local_addr().unwrap()).unwrap();
            }
            let mut received = Vec::new();
            while received.len() < packets.len() {
                received.extend(receive(&socket).await);
            }
            assert_eq!(received, packets);
        }
    }

    #[tokio::test]
    async fn a_packet_wakes_whoever_found_the_socket_empty() {
        let (sender, socket) = pair();
        let address = socket.local_addr().unwrap();
        for packet in 0..100 {
            let waiting = tokio::spawn({
                let socket = Arc::clone(&socket);
                async move { receive(&socket).await }
            });
            tokio::task::yield_now().await;
            assert!(!waiting.is_finished(), "nothing was sent");
            sender.send_to(&[packet], address).unwrap();
            assert_eq!(waiting.await.unwrap(), [packet]);
        }
    }
}

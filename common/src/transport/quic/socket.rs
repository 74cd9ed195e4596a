//! The UDP socket of an endpoint. It differs from quinn's own in three ways.
//!
//! ```text
//!  readable --> recvmmsg fills every buffer --> call it again
//!               it fills fewer              --> wait (quinn's socket calls it again)
//! ```
//!
//! * **It does not read a drained socket.** With few packets in flight, every second call would find nothing,
//!   on both sides of a commit. That costs 4 % of the latency of a single commit.
//! * **It polls for room only while the send buffer is full.** The kernel reports room after every packet
//!   that leaves, and each report would cost the thread a wake-up.
//! * **Its buffers are small.** Quinn reserves room for 64 of the largest packets in each of its 32 buffers,
//!   because the kernel may coalesce packets of one sender. But packets of the loopback's size are never
//!   coalesced, and smaller ones only up to that size. So 2 MiB suffice, where quinn would take 128 MiB.

use core::time::Duration;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// Bytes of a received datagram, and of all that the kernel joins into one: no IP packet has more.
pub(super) const RECEIVED_BYTES_MAX: u16 = 65_527;

/// How long a sender waits if it cannot poll for room.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// Whether one call receives all there is, if there is room. Other systems receive one packet a call.
const TAKES_ALL: bool = cfg!(any(target_os = "linux", target_os = "android"));

#[derive(Debug)]
pub(in crate::transport) struct Socket {
    /// Registered for reading alone.
    inner: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// A send has found no room, and none was reported since.
    is_full: AtomicBool,
    /// The last call has filled every buffer.
    has_unread: AtomicBool,
    /// A second descriptor, which one waiting connection at a time registers for writing.
    writer: Mutex<UdpSocket>,
}

impl Socket {
    /// The socket must not block. To be called within a tokio runtime.
    pub(in crate::transport) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        let writer = Mutex::new(socket.try_clone()?);
        let inner = register(socket, Interest::READABLE)?;
        Ok(Self { inner, state, is_full: false.into(), has_unread: false.into(), writer })
    }

    pub(in crate::transport) fn has_unread_packets(&self) -> bool {
        self.has_unread.load(Ordering::Relaxed)
    }

    /// Receives what there is, up to the number of buffers.
    fn try_receive(
        &self,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let mut last_packets = None;
        let received = self.inner.try_io(Interest::READABLE, |socket| {
            let count = self.state.recv(socket.into(), buffers, meta)?;
            if count == buffers.len() || !TAKES_ALL {
                return Ok(count);
            }
            // So tokio takes the socket for empty. Whatever has come since then makes it readable again.
            last_packets = Some(count);
            Err(ErrorKind::WouldBlock.into())
        });
        self.has_unread.store(received.is_ok(), Ordering::Relaxed);
        last_packets.map_or(received, Ok)
    }

    fn has_room(&self) -> bool {
        !self.is_full.load(Ordering::Relaxed)
    }

    /// It must not fail: quinn would stop the connection without closing it.
    async fn wait_for_room(self: Arc<Self>) {
        let writer = self.writer.lock().await;
        if !self.has_room() {
            match register(writer.as_fd(), Interest::WRITABLE) {
                Ok(registered) => drop(registered.writable().await),
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
            self.is_full.store(false, Ordering::Relaxed);
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(RoomPoller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // It reports no error other than a full buffer.
        let sent = self.state.send(self.inner.get_ref().into(), transmit);
        sent.inspect_err(|_| self.is_full.store(true, Ordering::Relaxed))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.inner.poll_read_ready(cx))?.retain_ready();
            // An error is one packet's, like a peer's "port unreachable", and has been taken with it.
            if let Ok(count) = self.try_receive(buffers, meta) {
                return Poll::Ready(Ok(count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.get_ref().local_addr()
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

/// Tokio's own UDP socket is always registered for both directions.
#[expect(
    deprecated,
    reason = "it is unsound only if the descriptor is closed or replaced meanwhile"
)]
fn register<T: AsFd + AsRawFd>(socket: T, interest: Interest) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(socket, interest)
}

/// How one connection waits for room in the send buffer.
#[derive(Debug)]
struct RoomPoller {
    socket: Arc<Socket>,
    /// A task, because a connection that has ended is not polled again, and would keep the lock.
    waiting: Option<JoinHandle<()>>,
}

impl UdpPoller for RoomPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Quinn asks before every packet, and hardly ever has to wait.
        if self.waiting.is_none() && self.socket.has_room() {
            return Poll::Ready(Ok(()));
        }
        let Self { socket, waiting } = &mut *self;
        let writable = || tokio::spawn(Arc::clone(socket).wait_for_room());
        let outcome = ready!(Pin::new(waiting.get_or_insert_with(writable)).poll(cx));
        self.waiting = None;
        Poll::Ready(Ok(outcome?))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::super::tuning;
    use super::*;

    /// What quinn asks for at once.
    const BUFFERS: usize = 32;

    /// A plain socket that sends, and an endpoint's that receives.
    fn pair() -> (UdpSocket, Arc<Socket>) {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let receiver = tuning::socket(loopback).and_then(Socket::new);
        (UdpSocket::bind(loopback).unwrap(), Arc::new(receiver.unwrap()))
    }

    /// The first bytes of the packets that one call receives.
    async fn receive(socket: &Socket) -> Vec<u8> {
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
                let is_drained = TAKES_ALL && received.len() % BUFFERS > 0;
                assert_eq!(socket.has_unread_packets(), !is_drained, "{}", received.len());
            }
            assert_eq!(received, packets);
        }
    }

    #[tokio::test]
    async fn room_wakes_a_connection_although_an_earlier_one_has_stopped_polling() {
        let socket = tuning::socket(([127, 0, 0, 1], 0).into()).and_then(Socket::new);
        let socket = Arc::new(socket.unwrap());
        for _ in 0..2 {
            socket.is_full.store(true, Ordering::Relaxed);
            let mut pollers = [(); 2].map(|()| Arc::clone(&socket).create_io_poller());
            for poller in &mut pollers {
                let cx = &mut Context::from_waker(std::task::Waker::noop());
                assert!(poller.as_mut().poll_writable(cx).is_pending());
            }
            let room = poll_fn(|cx| pollers[1].as_mut().poll_writable(cx));
            tokio::time::timeout(Duration::from_secs(60), room).await.unwrap().unwrap();
            assert!(socket.has_room());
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

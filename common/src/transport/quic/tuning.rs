//! Quinn's settings. The numbers come from measurements on loopback and from the limits of UDP.
//!
//! ```text
//!               loopback                       routed
//!  MTU          65400 from the start           1200, then discovery up to 6500
//!  first window 4 MiB                          26000
//!  packets      1 per call                     10 per call (GSO)
//! ```

use core::time::Duration;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::congestion::CubicConfig;
use quinn::{
    AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout,
    MtuDiscoveryConfig, TransportConfig, VarInt,
};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use socket2::{Domain, Protocol, Socket, Type};

use super::socket::RECEIVED_BYTES_MAX;
use crate::transport::{LANES, Options};

/// The loopback device takes packets of this many bytes, IP and UDP headers included; that of macOS 16384.
const LOOPBACK_DEVICE_MTU: u32 = 65_536;
/// IPv6 and UDP.
const HEADERS_BYTES: u32 = 40 + 8;
/// Each packet costs the same whatever is in it: with packets of 6500 bytes, ten to a call, both sides spent
/// a third more on a consumer that catches up.
const LOOPBACK_MTU: u16 = if cfg!(target_os = "linux") { 65_400 } else { 16_000 };
/// Over it the kernel refuses the call, quinn sees losses and falls back to the smallest MTU.
const _: () = assert!(LOOPBACK_MTU as u32 <= LOOPBACK_DEVICE_MTU - HEADERS_BYTES);

/// For networks with jumbo frames. Quinn gives the kernel ten packets in one call, which takes 64 KiB.
const ROUTED_MTU: u16 = 6500;
const _: () = assert!(10 * ROUTED_MTU as u32 <= u16::MAX as u32 - HEADERS_BYTES);
/// What every QUIC path must carry. A tunnel drops larger first packets, which costs a timeout.
const ROUTED_INITIAL_MTU: u16 = 1200;

/// Quinn's own would hold only one of the largest packets.
const ROUTED_INITIAL_WINDOW_BYTES: u64 = 4 * ROUTED_MTU as u64;
const LOOPBACK_INITIAL_WINDOW_BYTES: u64 = 4 << 20;
/// A first window below the first packets stops the handshake for ever.
const _: () = assert!(LOOPBACK_INITIAL_WINDOW_BYTES >= 10 * LOOPBACK_MTU as u64);

/// Below it a burst drops packets in the kernel.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// What a peer may send on one lane before its reader has taken it.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The same over all lanes of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Written and not yet acknowledged by the peer, over all lanes of a connection.
const SEND_WINDOW_BYTES: u64 = 32 << 20;
const _: () = assert!(CONNECTION_WINDOW_BYTES >= STREAM_WINDOW_BYTES);

/// Eight bytes never meet twice by chance.
const CONNECTION_ID_BYTES: usize = 8;

/// Packets that one acknowledgement covers: halves the packets that only acknowledge.
const ACK_PACKETS: u32 = 10;
/// The same on loopback. A socket's buffer may hold six packets and no more (`net.core.rmem_max` 212992, the
/// kernel's default): a sender who waits for an acknowledgement of ten gets 40 MB/s.
const LOOPBACK_ACK_PACKETS: u32 = 2;
/// A window below [`ACK_PACKETS`], as on a new connection or after losses, waits this long each time it is
/// full. QUIC's default is 25 ms.
const ROUTED_ACK_DELAY_MAX: Duration = Duration::from_millis(2);

/// The first guess of the round trip: three of it are waited before a lost first packet is sent
/// again.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// With a secret that outlives the process, reset tokens are the same in each of its lives: who goes on with
/// a connection to a server that was killed and started again is told at once that it is gone
/// ([`PeerGone`](super::CloseReason::PeerGone)), and does not wait for [`Options::idle`].
pub(in crate::transport) fn endpoint_config(secret: Option<&[u8]>) -> EndpointConfig {
    let mut config = EndpointConfig::default();
    if let Some(secret) = secret {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derived = hmac::sign(&secret, b"millrace: reset tokens");
        config.reset_key(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())));
        config.cid_generator(|| Box::new(AnyLifesIds));
    }
    config.max_udp_payload_size(RECEIVED_BYTES_MAX).expect("QUIC takes 1200 to 65527");
    config
}

/// Random connection ids. Each one is valid: an earlier life of the server may have given it out.
struct AnyLifesIds;

impl ConnectionIdGenerator for AnyLifesIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; CONNECTION_ID_BYTES];
        SystemRandom::new().fill(&mut id).expect("the system has randomness");
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The transport for a peer at this address.
pub(in crate::transport) fn is_loopback(peer: SocketAddr) -> bool {
    // A dual-stack socket shows an IPv4 peer as a mapped IPv6 address.
    peer.ip().to_canonical().is_loopback()
}

pub(in crate::transport) fn transport(options: &Options, loopback: bool) -> Arc<TransportConfig> {
    let mtu = if loopback { LOOPBACK_MTU } else { ROUTED_MTU };
    // Discovery also brings the MTU back after a run of losses has lowered it.
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu);
    let mut acks = AckFrequencyConfig::default();
    let ack_packets = if loopback { LOOPBACK_ACK_PACKETS } else { ACK_PACKETS };
    acks.ack_eliciting_threshold(VarInt::from_u32(ack_packets));
    let mut congestion = CubicConfig::default();
    if loopback {
        congestion.initial_window(LOOPBACK_INITIAL_WINDOW_BYTES);
    } else {
        congestion.initial_window(ROUTED_INITIAL_WINDOW_BYTES);
        acks.max_ack_delay(Some(ROUTED_ACK_DELAY_MAX));
    }
    let idle = IdleTimeout::try_from(options.idle).unwrap_or(IdleTimeout::from(VarInt::MAX));

    let mut config = TransportConfig::default();
    config
        .initial_mtu(if loopback { mtu } else { ROUTED_INITIAL_MTU })
        .mtu_discovery_config(Some(discovery))
        .congestion_controller_factory(Arc::new(congestion))
        .ack_frequency_config(Some(acks))
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(Some(options.keep_alive.min(options.idle / 2)))
        .max_idle_timeout(Some(idle))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        // Ten packets of the loopback's size are more than one call takes.
        .enable_segmentation_offload(!loopback)
        .max_concurrent_bidi_streams(VarInt::from_u32(LANES as u32))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    Arc::new(config)
}

/// A bound UDP socket with room for bursts. The kernel silently gives less than asked where its
/// own limit is lower.
pub(in crate::transport) fn socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

//! Encodes a message as a frame, the unit that processes exchange, and decodes it.
//!
//! A frame has a fixed header, an rkyv body (`little_endian, unaligned, pointer_width_32`, always validated),
//! and then the unchanged payload. Little-endian:
//!
//! ```text
//! off  size  field
//!   0     4  length        of the whole frame, this field included
//!   4     4  checksum      crc32c over bytes 8..length, or up to the payload: see flags
//!   8     2  protocol      the version that introduced the message type or its payload
//!  10     2  type          number of the message type
//!  12     2  header bytes  40; a larger header is skipped to its end
//!  14     2  from          role kind, role index
//!  16     2  to            role kind, role index
//!  18     2  flags         1: the body has checksums of the payload, so `checksum` omits the payload
//!  20     4  body bytes    the payload begins after the body
//!  24     8  epoch         of the sender; 0 in a client's requests, except commits and trims
//!  32     8  incarnation   of the intended receiver; 0 = any
//!  40     -  body, payload
//! ```
//!
//! A malformed frame, such as one with a wrong checksum, closes only its own connection. A frame of an
//! unknown type is refused, and the connection stays open.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::message::Message;
use crate::{Code, Endpoint, Epoch, Incarnation, NodeId, Payload, Peer, Refusal, Role};

/// The highest protocol version of this build; the major number is in the ALPN.
pub const PROTOCOL: u16 = 17;
/// The highest version that a client announces.
pub const CLIENT_PROTOCOL: u16 = 17;
/// The first version whose peers can read zstd blocks.
pub const ZSTD_PROTOCOL: u16 = 5;
/// The first version whose proxies take append batches.
pub const APPEND_BATCH_PROTOCOL: u16 = 6;
/// The first version whose nodes serve the rows of tables.
pub const ROWS_PROTOCOL: u16 = 7;
/// The first protocol in which replicas can copy a stream with evictions.
pub const ARCHIVE_PROTOCOL: u16 = 9;
/// The first version whose peers can read blocks of Kafka's batches.
#[doc(hidden)]
pub const KAFKA_BATCH_PROTOCOL: u16 = 13;
/// The first version whose proxies take batches of transactions with ranges.
#[doc(hidden)]
pub const COMMIT_BATCH_PROTOCOL: u16 = 14;
/// The first version whose nodes take reservations, repeated commits and probes from clients.
#[doc(hidden)]
pub const RESERVATION_PROTOCOL: u16 = 17;
/// The lowest protocol version that this build can speak.
pub const PROTOCOL_MIN: u16 = 1;
/// Bytes of the header that this build writes.
pub const FRAME_HEADER_BYTES: usize = 40;
/// A frame's limit in bytes: a transaction of the largest size, its ranges and its columns.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

const CHECKED_FROM: usize = 8;
/// Bulk reads are most of the traffic. This flag avoids a second checksum pass over their bytes on each side.
const PAYLOAD_HAS_CHECKSUMS: u16 = 1;
/// An initial capacity that fits most headers with their bodies.
const HEAD_BYTES_USUAL: usize = 256;

/// The highest protocol version shared with a peer that announces `peer_min..=peer_max`, if there is one.
#[must_use]
pub fn negotiate(peer_min: u16, peer_max: u16) -> Option<u16> {
    let highest = peer_max.min(PROTOCOL);
    (highest >= peer_min.max(PROTOCOL_MIN)).then_some(highest)
}

impl Message {
    /// The protocol version that introduced this type, or its payload. A link with a lower version does not
    /// carry it.
    #[must_use]
    pub const fn protocol(&self) -> u16 {
        let of_payload = match self {
            Self::Recruit(recruit) => recruit.plan.seats.protocol(),
            Self::Serve(serve) => serve.plan.seats.protocol(),
            Self::CatchUp(catch_up) => catch_up.plan.seats.protocol(),
            Self::Copy(copy) => copy.seats.protocol(),
            Self::ClusterView(view) => view.seats.protocol(),
            Self::Configure(asked) if asked.wanted.table_servers.is_some() => 17,
            Self::Configure(asked) if asked.wanted.min_replicas.is_some() => 4,
            _ => PROTOCOL_MIN,
        };
        let of_type = protocol_of(self.number());
        if of_payload > of_type { of_payload } else { of_type }
    }
}

/// Each protocol numbers its message types from a higher start.
const fn protocol_of(number: u16) -> u16 {
    match number {
        220.. => 17,
        210.. => 14,
        200.. => 13,
        190.. => 12,
        180.. => 11,
        170.. => 10,
        160.. => 9,
        150.. => 8,
        140.. => 7,
        130.. => 6,
        120.. => 4,
        110.. => 3,
        100.. => 2,
        _ => 1,
    }
}

/// An encoded frame, in pieces that are written in order.
#[derive(Clone, Debug)]
pub struct Frame {
    /// Header and body.
    pub head: Bytes,
    /// The payload, which follows the body.
    pub payload: Payload,
}

impl Frame {
    /// Bytes on the wire.
    #[must_use]
    pub fn len(&self) -> usize {
        self.head.len() + self.payload.len()
    }

    /// Whether the frame has no bytes. An encoded frame always has some.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.head.is_empty()
    }

    /// The pieces to write, in order.
    pub fn into_pieces(self) -> impl Iterator<Item = Bytes> {
        core::iter::once(self.head).chain(self.payload.into_pieces())
    }

    /// All bytes in one piece, for tests and for the simulator.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        if self.payload.is_empty() {
            return self.head.clone();
        }
        let mut out = BytesMut::with_capacity(self.len());
        out.extend_from_slice(&self.head);
        self.payload.pieces().iter().for_each(|piece| out.extend_from_slice(piece));
        out.freeze()
    }
}

/// A message with its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The sender.
    pub from: Endpoint,
    /// The receiver; incarnation 0 means any incarnation.
    pub to: Endpoint,
    /// The sender's epoch.
    pub epoch: Epoch,
    /// The message.
    pub message: Message,
}

/// Why a frame cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WireError {
    /// The frame is damaged or foreign: close the connection.
    #[error("malformed frame: {0}")]
    Malformed(String),
    /// A message type that this build does not know: refuse it, and keep the connection.
    #[error("unsupported message type {number}")]
    Unsupported {
        /// The type's number.
        number: u16,
        /// The sender's role, where the refusal goes.
        from: Role,
    },
}

impl WireError {
    /// The refusal to send back.
    #[must_use]
    pub fn refusal(&self) -> Refusal {
        let code = match self {
            Self::Malformed(_) => Code::Malformed,
            Self::Unsupported { .. } => Code::Unsupported,
        };
        Refusal::new(code, self.to_string())
    }
}

/// Encodes an envelope. The payload is not copied.
#[must_use]
pub fn encode(envelope: &Envelope) -> Frame {
    encode_with(envelope, envelope.message.payload())
}

/// Like [`encode`], for a caller that already has the message's payload.
pub(crate) fn encode_with(envelope: &Envelope, payload: Payload) -> Frame {
    let mut head = Vec::with_capacity(HEAD_BYTES_USUAL);
    append_head(&mut head, envelope, &payload);
    Frame { head: head.into(), payload }
}

/// Appends the header and the body of a frame.
pub(crate) fn append_head(out: &mut Vec<u8>, envelope: &Envelope, payload: &Payload) {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    *out = envelope.message.encode_body(core::mem::take(out));
    let head = &mut out[start..];
    let body_bytes = head.len() - FRAME_HEADER_BYTES;
    let flags = if envelope.message.has_checksums() { PAYLOAD_HAS_CHECKSUMS } else { 0 };
    let total = head.len() + payload.len();
    assert!(
        total <= FRAME_BYTES_MAX,
        "{} of {total} bytes is over the limit",
        envelope.message.name()
    );

    let mut header = &mut head[..FRAME_HEADER_BYTES];
    header.put_u32_le(u32::try_from(total).expect("below the frame limit"));
    header.put_u32_le(0);
    header.put_u16_le(envelope.message.protocol());
    header.put_u16_le(envelope.message.number());
    header.put_u16_le(FRAME_HEADER_BYTES as u16);
    header.put_slice(&encode_role(envelope.from.role));
    header.put_slice(&encode_role(envelope.to.role));
    header.put_u16_le(flags);
    header.put_u32_le(u32::try_from(body_bytes).expect("below the frame limit"));
    header.put_u64_le(envelope.epoch.0);
    header.put_u64_le(envelope.to.incarnation.0);
    assert!(header.is_empty(), "the header has the size that is drawn above");

    let mut checksum = crc32c::crc32c(&head[CHECKED_FROM..]);
    if flags & PAYLOAD_HAS_CHECKSUMS == 0 {
        for piece in payload.pieces() {
            checksum = crc32c::crc32c_append(checksum, piece);
        }
    }
    head[4..8].copy_from_slice(&checksum.to_le_bytes());
}

/// Decodes one whole frame that came from `peer` to `node`. The payload shares the frame's bytes.
///
/// # Errors
/// [`WireError`] says whether the connection can stay.
pub fn decode(frame: &Bytes, peer: Peer, node: NodeId) -> Result<Envelope, WireError> {
    let malformed = |what: &str| WireError::Malformed(what.to_owned());
    if frame.len() < FRAME_HEADER_BYTES {
        return Err(malformed("shorter than a header"));
    }
    let mut header = &frame[..FRAME_HEADER_BYTES];
    let (length, stored) = (header.get_u32_le() as usize, header.get_u32_le());
    if length != frame.len() {
        return Err(WireError::Malformed(format!(
            "the frame has {} bytes, but declares {length}",
            frame.len()
        )));
    }
    let (_protocol, number) = (header.get_u16_le(), header.get_u16_le());
    let header_bytes = header.get_u16_le() as usize;
    let roles = [[header.get_u8(), header.get_u8()], [header.get_u8(), header.get_u8()]];
    let flags = header.get_u16_le();
    let body_bytes = header.get_u32_le() as usize;
    let (epoch, incarnation) = (Epoch(header.get_u64_le()), Incarnation(header.get_u64_le()));

    // The body's end is needed before the checksum can be verified. A corrupt value fails the checksum.
    let body_end = header_bytes.checked_add(body_bytes).filter(|end| *end <= frame.len());
    let Some(body_end) = body_end.filter(|_| header_bytes >= FRAME_HEADER_BYTES) else {
        return Err(malformed("the body extends past the frame"));
    };
    let checked_end = if flags & PAYLOAD_HAS_CHECKSUMS == 0 { frame.len() } else { body_end };
    let computed = crc32c::crc32c(&frame[CHECKED_FROM..checked_end]);
    if stored != computed {
        return Err(WireError::Malformed(format!(
            "checksum {stored:08x}, computed {computed:08x}"
        )));
    }
    let [from, to] = roles.map(decode_role);
    let (from, to) = (from.ok_or_else(|| malformed("role"))?, to.ok_or_else(|| malformed("role"))?);
    match Message::decode_body(number, &frame[header_bytes..body_end], frame.slice(body_end..)) {
        None => Err(WireError::Unsupported { number, from }),
        Some(Err(error)) => Err(WireError::Malformed(format!("type {number}: {error}"))),
        Some(Ok(message)) if checked_end < frame.len() && !message.has_checksums() => {
            Err(malformed("the payload has no checksum"))
        }
        Some(Ok(message)) => {
            let to = Endpoint { node, incarnation, role: to };
            Ok(Envelope { from: peer.endpoint(from), to, epoch, message })
        }
    }
}

/// Whether a frame that begins like this is a client's request to a proxy.
#[cfg(feature = "quic")]
pub(crate) fn is_for_proxy_from_client(head: &[u8]) -> bool {
    let role = |at: usize| decode_role(*head.get(at..)?.first_chunk()?);
    matches!((role(14), role(16)), (Some(Role::Client), Some(Role::Proxy(_))))
}

const fn encode_role(role: Role) -> [u8; 2] {
    match role {
        Role::Node => [0, 0],
        Role::Leader => [1, 0],
        Role::Sequencer => [2, 0],
        Role::Proxy(index) => [3, index],
        Role::Resolver(index) => [4, index],
        Role::LogServer => [5, 0],
        Role::Client => [6, 0],
    }
}

const fn decode_role(bytes: [u8; 2]) -> Option<Role> {
    Some(match bytes {
        [0, 0] => Role::Node,
        [1, 0] => Role::Leader,
        [2, 0] => Role::Sequencer,
        [3, index] => Role::Proxy(index),
        [4, index] => Role::Resolver(index),
        [5, 0] => Role::LogServer,
        [6, 0] => Role::Client,
        _ => return None,
    })
}

#[cfg(test)]
mod tests;

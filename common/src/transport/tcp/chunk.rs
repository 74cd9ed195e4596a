//! The bytes inside TLS: chunks, which let the lanes share one connection. No I/O.
//!
//! ```text
//!  0      1               4
//!  +------+---------------+--------+      kind 0       keep-alive, no body
//!  | kind | length u24 LE | body   |      kind 1 to 3  the next bytes of that lane
//!  +------+---------------+--------+      kind 4       open: idle timeout in ms, u32 LE; each side's first
//!                                         kind 5       close: code u32 LE, reason; a side's last
//! ```
//!
//! A frame may span chunks, so a small urgent frame waits for one chunk of a large one, not for all of it.

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;

use super::super::close::{CloseCode, CloseReason, REASON_BYTES_MAX};
use super::super::frame::{Buffers, Cutter};
use super::super::{LANES, Lane};

pub(super) const HEADER_BYTES: usize = 4;
pub(super) const KEEP_ALIVE: [u8; HEADER_BYTES] = [0; HEADER_BYTES];

const OPEN: u8 = 4;
const CLOSE: u8 = 5;
const NUMBER_BYTES: usize = size_of::<u32>();

/// A chunk that belongs to no lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Control {
    Open { idle: Duration },
    Close { code: CloseCode, reason: Vec<u8> },
}

impl Control {
    pub(super) fn close(code: CloseCode, reason: &str) -> Self {
        let reason = &reason.as_bytes()[..reason.len().min(REASON_BYTES_MAX)];
        Self::Close { code, reason: reason.to_vec() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (kind, number, text) = match self {
            Self::Open { idle } => (OPEN, idle.as_millis().try_into().unwrap_or(u32::MAX), &[][..]),
            Self::Close { code, reason } => (CLOSE, code.0, &reason[..]),
        };
        [&header(kind, NUMBER_BYTES + text.len()), &number.to_le_bytes()[..], text].concat()
    }

    /// The body's length, if this is the header of a control chunk.
    pub(super) fn body_bytes(header: [u8; HEADER_BYTES]) -> Result<usize, CloseReason> {
        match parse(header) {
            (OPEN | CLOSE, bytes)
                if (NUMBER_BYTES..=NUMBER_BYTES + REASON_BYTES_MAX).contains(&bytes) =>
            {
                Ok(bytes)
            }
            (kind, bytes) => Err(CloseReason::protocol(format!(
                "unexpected TCP chunk of kind {kind}, {bytes} bytes"
            ))),
        }
    }

    /// The header has passed [`Control::body_bytes`]. A later release may add fields to `Open`.
    pub(super) fn decode(header: [u8; HEADER_BYTES], body: &[u8]) -> Self {
        let (number, text) = body.split_first_chunk().expect("the length was checked");
        let number = u32::from_le_bytes(*number);
        match header[0] {
            OPEN => Self::Open { idle: Duration::from_millis(number.into()) },
            _ => Self::Close { code: CloseCode(number), reason: text.to_vec() },
        }
    }
}

/// Moves up to `room` bytes from the front of a lane's `pieces` to `body`, and returns the chunk's header
/// and length.
pub(super) fn cut(
    lane: Lane,
    pieces: &mut VecDeque<Bytes>,
    room: usize,
    body: &mut Vec<Bytes>,
) -> ([u8; HEADER_BYTES], usize) {
    let mut bytes = 0;
    while bytes < room
        && let Some(mut piece) = pieces.pop_front()
    {
        if bytes + piece.len() > room {
            pieces.push_front(piece.split_off(room - bytes));
        }
        bytes += piece.len();
        body.push(piece);
    }
    (header(lane.byte(), bytes), bytes)
}

fn header(kind: u8, bytes: usize) -> [u8; HEADER_BYTES] {
    assert!(bytes < 1 << 24, "a chunk of {bytes} bytes does not fit its header");
    (u32::from(kind) | (bytes as u32) << 8).to_le_bytes()
}

fn parse(header: [u8; HEADER_BYTES]) -> (u8, usize) {
    (header[0], (u32::from_le_bytes(header) >> 8) as usize)
}

/// Why the input ends.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Stop {
    /// The peer's close chunk.
    Closed(CloseCode, Vec<u8>),
    Invalid(CloseReason),
}

/// Turns the bytes of an open connection into frames.
#[derive(Debug)]
pub(super) struct Decoder {
    header: [u8; HEADER_BYTES],
    header_filled: usize,
    /// Bytes missing from the current chunk's body.
    missing: usize,
    control: Vec<u8>,
    cutters: [Cutter; LANES],
    /// Whole frames, by lane.
    pub(super) frames: [Vec<Bytes>; LANES],
}

impl Decoder {
    pub(super) fn new(frame_bytes_max: usize, buffers: &Buffers) -> Self {
        Self {
            header: KEEP_ALIVE,
            header_filled: 0,
            missing: 0,
            control: Vec::new(),
            cutters: Lane::ALL.map(|_| Cutter::new(frame_bytes_max, buffers.clone())),
            frames: Lane::ALL.map(|_| Vec::new()),
        }
    }

    /// Takes the next bytes. Frames that were complete before a [`Stop`] are good.
    pub(super) fn push(&mut self, mut input: &[u8]) -> Result<(), Stop> {
        while !input.is_empty() {
            let wanted =
                if self.missing > 0 { self.missing } else { HEADER_BYTES - self.header_filled };
            let (part, rest) = input.split_at(wanted.min(input.len()));
            input = rest;
            if self.missing > 0 {
                self.push_body(part)?;
            } else {
                self.push_header(part)?;
            }
        }
        Ok(())
    }

    fn push_header(&mut self, part: &[u8]) -> Result<(), Stop> {
        self.header[self.header_filled..][..part.len()].copy_from_slice(part);
        self.header_filled = (self.header_filled + part.len()) % HEADER_BYTES;
        if self.header_filled == 0 && self.header != KEEP_ALIVE {
            self.missing = match Lane::from_byte(self.header[0]) {
                Some(_) => parse(self.header).1,
                None => Control::body_bytes(self.header).map_err(Stop::Invalid)?,
            };
        }
        Ok(())
    }

    fn push_body(&mut self, part: &[u8]) -> Result<(), Stop> {
        let invalid = |what: String| Stop::Invalid(CloseReason::Protocol(what));
        self.missing -= part.len();
        if let Some(lane) = Lane::from_byte(self.header[0]) {
            let pushed = self.cutters[lane.index()].push_copy(part, &mut self.frames[lane.index()]);
            return pushed.map_err(|error| invalid(format!("TCP lane {lane:?}: {error}")));
        }
        self.control.extend_from_slice(part);
        if self.missing > 0 {
            return Ok(());
        }
        Err(match Control::decode(self.header, &self.control) {
            Control::Close { code, reason } => Stop::Closed(code, reason),
            Control::Open { .. } => invalid("the TCP connection was opened twice".to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::super::FRAME_BYTES_MIN;
    use super::super::super::frame::buffers;
    use super::*;

    fn frame(bytes: usize, fill: u8) -> Bytes {
        [&(bytes as u32).to_le_bytes()[..], &vec![fill; bytes - 4]].concat().into()
    }

    #[test]
    fn the_bytes_are_frozen() {
        assert_eq!(
            Control::Open { idle: Duration::from_secs(2) }.encode(),
            [4, 4, 0, 0, 208, 7, 0, 0]
        );
        assert_eq!(
            Control::close(CloseCode::SHUTDOWN, "bye").encode(),
            b"\x05\x07\0\0\x01\0\0\0bye"
        );
        let mut pieces = VecDeque::from([frame(70_000, 0)]);
        assert_eq!(cut(Lane::Pull, &mut pieces, 0x01_0203, &mut Vec::new()).0, [3, 3, 2, 1]);
    }

    #[test]
    fn a_chunk_that_is_unknown_or_out_of_place_is_refused() {
        let open = Control::Open { idle: Duration::ZERO }.encode();
        for bad in [&[6, 0, 0, 0][..], &[0, 1, 0, 0], &[5, 3, 0, 0], &[5, 5, 2, 0], &open] {
            let stop = Decoder::new(1000, &buffers(0)).push(bad);
            assert!(
                matches!(stop, Err(Stop::Invalid(CloseReason::Protocol(_)))),
                "{bad:?}: {stop:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn interleaved_lanes_decode_however_the_bytes_are_split(
            sizes in prop::collection::vec((0..LANES, FRAME_BYTES_MIN..3000), 0..20),
            room in 1_usize..2000,
            read_bytes in 1_usize..5000,
        ) {
            let mut expected = Lane::ALL.map(|_| Vec::new());
            for (fill, (lane, bytes)) in sizes.into_iter().enumerate() {
                expected[lane].push(frame(bytes, fill as u8));
            }
            let (mut lanes, mut wire) = (expected.clone().map(VecDeque::from), Vec::new());
            while lanes.iter().any(|pieces| !pieces.is_empty()) {
                for (lane, pieces) in Lane::ALL.into_iter().zip(&mut lanes) {
                    let mut body = Vec::new();
                    wire.extend(cut(lane, pieces, room, &mut body).0);
                    wire.extend(body.concat());
                }
                wire.extend(KEEP_ALIVE);
            }
            wire.extend(Control::close(CloseCode::REPLACED, "bye").encode());
            let mut decoder = Decoder::new(3000, &buffers(0));
            let stop = wire.chunks(read_bytes).try_for_each(|read| decoder.push(read));
            prop_assert_eq!(stop, Err(Stop::Closed(CloseCode::REPLACED, b"bye".to_vec())));
            prop_assert_eq!(decoder.frames, expected);
        }
    }
}

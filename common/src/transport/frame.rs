//! Converts between frames and chunks of bytes, without I/O. It gathers the small pieces of outgoing frames
//! into few chunks, and reassembles whole frames from incoming chunks.
//!
//! ```text
//!  out  head | payload | payload     small pieces are copied together, large ones pass as they are
//!       [h..h..h..h..............] [ large payload, shared ] [h..h..]      chunks of one write
//!
//!  in   chunk          chunk          chunk
//!       |f1|f2|f3 fi..  ..rst part..   ..f3 end|f4|          f1, f2, f4: slices; f3: one copy
//! ```

use core::ops::RangeInclusive;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::wire::{FRAME_HEADER_BYTES, Frame, is_for_proxy_from_client};
use crate::{Lent, Payload, Pool};

/// No frame is shorter than its header.
pub const FRAME_BYTES_MIN: usize = FRAME_HEADER_BYTES;

/// Bytes of the length prefix, at the start of the header.
const LENGTH_BYTES: usize = 4;
const _: () = assert!(LENGTH_BYTES <= FRAME_BYTES_MIN);

/// A piece up to this size is copied into its neighbours' chunk: the copy is cheaper than one more
/// chunk, which quinn walks over for each packet.
const COPY_BYTES_MAX: usize = 16 << 10;
/// A chunk of copied pieces; its memory is freed once the peer has acknowledged all of it.
const CHUNK_BYTES: usize = 64 << 10;
/// What one packet of loopback has room for, and a little less: some 50 us of a loop.
const PACKET_BYTES: usize = 65_000;
/// Turns that a write takes, unless that makes them longer than [`TURN_PACKETS_MAX`]. A whole answer to a
/// pull takes the loop for a millisecond, and a commit would wait for one at each step of its way. Of the
/// largest answers, which only an idle log server gives, a turn has several packets: turns of one cost a
/// quarter of the rate there.
const TURNS: usize = 16;
const TURN_PACKETS_MAX: usize = 5;

/// What a frame that comes in parts gets at first.
const PARTIAL_BYTES: usize = 256 << 10;
/// How many times what has come a frame gets then. Each step copies what there is; a peer must send bytes to
/// make it grow.
const PARTIAL_GROWTH: usize = 16;

/// Bytes of a buffer that is used again: the largest answer to a pull, and some more.
const KEPT_BYTES: usize = 5 << 20;
/// Frames that get one. Who holds a part of a frame holds all of the buffer, so smaller ones get their own
/// size.
const KEPT_FRAME_BYTES: RangeInclusive<usize> = KEPT_BYTES / 2..=KEPT_BYTES;
/// Such buffers that an endpoint keeps while nobody uses them.
const IDLE_MAX: usize = 4;

/// Memory for large frames.
#[derive(Clone, Debug)]
pub(super) struct Buffers {
    pool: Pool<Vec<u8>>,
    /// For the large commits that are still arriving, on all connections.
    commit_bytes: Arc<Semaphore>,
}

pub(super) fn buffers(commit_bytes_max: usize) -> Buffers {
    let commit_bytes = Semaphore::new(commit_bytes_max).into();
    Buffers { pool: Pool::new(IDLE_MAX), commit_bytes }
}

impl From<Bytes> for Frame {
    /// A frame that lies in one piece already.
    fn from(head: Bytes) -> Self {
        Self { head, payload: Payload::new() }
    }
}

/// The length that a frame's header claims; `None` when its head is too short to have one.
pub(super) fn claimed_bytes(frame: &Frame) -> Option<usize> {
    frame.head.first_chunk().map(|&length| u32::from_le_bytes(length) as usize)
}

/// Bytes that are written before others get their turn, of so many.
pub(super) fn turn_bytes(bytes: usize) -> usize {
    PACKET_BYTES * bytes.div_ceil(PACKET_BYTES * TURNS).min(TURN_PACKETS_MAX)
}

/// Takes so many bytes off the front, or all there are, and puts them into as few chunks as is cheap.
pub(super) fn next_turn(pieces: &mut VecDeque<Bytes>, bytes: usize, chunks: &mut Vec<Bytes>) {
    let (mut copied, mut room) = (BytesMut::new(), bytes);
    while room > 0
        && let Some(first) = pieces.front_mut()
    {
        let piece = first.split_to(first.len().min(room));
        if first.is_empty() {
            pieces.pop_front();
        }
        room -= piece.len();
        if piece.len() > COPY_BYTES_MAX {
            flush(&mut copied, chunks);
            chunks.push(piece);
            continue;
        }
        if copied.len() + piece.len() > CHUNK_BYTES {
            flush(&mut copied, chunks);
        }
        copied.extend_from_slice(&piece);
    }
    flush(&mut copied, chunks);
}

fn flush(copied: &mut BytesMut, chunks: &mut Vec<Bytes>) {
    if !copied.is_empty() {
        chunks.push(copied.split().freeze());
    }
}

/// Cuts frames out of the chunks of one lane.
#[derive(Debug)]
pub(super) struct Cutter {
    frame_bytes_max: usize,
    /// The start of a frame whose end has not come yet.
    partial: Lent<Vec<u8>>,
    /// Counts `partial`, if that is a large commit.
    permit: Option<OwnedSemaphorePermit>,
    /// The rest of a commit that is being dropped.
    skipped_bytes: usize,
    buffers: Buffers,
}

/// A length that no frame has. Nothing behind it can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("frame size ({frame_bytes}) must be {FRAME_BYTES_MIN} to {frame_bytes_max} bytes")]
pub(super) struct BadLength {
    pub(super) frame_bytes: usize,
    pub(super) frame_bytes_max: usize,
}

impl Cutter {
    pub(super) fn new(frame_bytes_max: usize, buffers: Buffers) -> Self {
        assert!(
            frame_bytes_max >= FRAME_BYTES_MIN,
            "frames of at most {frame_bytes_max} bytes leave no room for a header"
        );
        Self { frame_bytes_max, partial: Lent::default(), permit: None, skipped_bytes: 0, buffers }
    }

    /// Takes the next bytes of the lane; whole frames go to `frames`.
    pub(super) fn push(
        &mut self,
        mut chunk: Bytes,
        frames: &mut Vec<Bytes>,
    ) -> Result<(), BadLength> {
        if self.is_inside_frame() && !self.complete_partial(&mut chunk, frames)? {
            assert!(chunk.is_empty(), "{} bytes were left behind a part", chunk.len());
            return Ok(());
        }
        while let Some(frame_bytes) = self.frame_bytes(&chunk)? {
            if chunk.len() < frame_bytes {
                break;
            }
            frames.push(chunk.split_to(frame_bytes));
        }
        if !chunk.is_empty() {
            let wanted = self.frame_bytes(&chunk)?.unwrap_or(FRAME_BYTES_MIN);
            self.partial.reserve_exact(wanted.min(PARTIAL_BYTES));
            self.partial.extend_from_slice(&chunk);
        }
        Ok(())
    }

    /// Like [`Cutter::push`] for borrowed bytes. It copies the middle of a large frame once, not twice.
    pub(super) fn push_copy(
        &mut self,
        mut chunk: &[u8],
        frames: &mut Vec<Bytes>,
    ) -> Result<(), BadLength> {
        if self.is_inside_frame() && !self.complete_partial(&mut chunk, frames)? {
            return Ok(());
        }
        self.push(Bytes::copy_from_slice(chunk), frames)
    }

    /// Whether a frame has begun and not ended.
    pub(super) fn is_inside_frame(&self) -> bool {
        !self.partial.is_empty() || self.skipped_bytes > 0
    }

    /// Moves bytes from the chunk to the partial frame until it is whole. False: it is not yet.
    fn complete_partial(
        &mut self,
        chunk: &mut impl Buf,
        frames: &mut Vec<Bytes>,
    ) -> Result<bool, BadLength> {
        if self.skipped_bytes > 0 {
            return Ok(self.skip(chunk));
        }
        let prefix_missing = LENGTH_BYTES.saturating_sub(self.partial.len());
        self.take(chunk, prefix_missing);
        let Some(frame_bytes) = self.frame_bytes(&self.partial)? else { return Ok(false) };
        let missing = frame_bytes - self.partial.len();
        if frame_bytes > PARTIAL_BYTES && !self.admits(missing.min(chunk.remaining())) {
            self.partial = Lent::default();
            self.skipped_bytes = missing;
            return Ok(self.skip(chunk));
        }
        if self.partial.capacity() < self.partial.len() + missing.min(chunk.remaining()) {
            self.enlarge_partial(frame_bytes);
        }
        self.take(chunk, missing);
        assert!(
            self.partial.len() <= frame_bytes,
            "{} bytes were taken for a frame of {frame_bytes}",
            self.partial.len()
        );
        if self.partial.len() < frame_bytes {
            return Ok(false);
        }
        frames.push(Bytes::from_owner(core::mem::take(&mut self.partial)));
        self.permit = None;
        Ok(true)
    }

    /// A large commit without room is dropped, and its client times out as after any lost message. Waiting
    /// would only move its bytes to QUIC's buffers.
    fn admits(&mut self, further_bytes: usize) -> bool {
        if !is_for_proxy_from_client(&self.partial) {
            return true;
        }
        let earlier = self.permit.take();
        let budget = Arc::clone(&self.buffers.commit_bytes);
        let Ok(further) = budget.try_acquire_many_owned(further_bytes as u32) else { return false };
        let permit = self.permit.insert(further);
        earlier.into_iter().for_each(|earlier| permit.merge(earlier));
        true
    }

    /// Returns whether the dropped frame has ended.
    fn skip(&mut self, chunk: &mut impl Buf) -> bool {
        let bytes = self.skipped_bytes.min(chunk.remaining());
        chunk.advance(bytes);
        self.skipped_bytes -= bytes;
        self.skipped_bytes == 0
    }

    fn enlarge_partial(&mut self, frame_bytes: usize) {
        let come = self.partial.len();
        let is_slow = come < PARTIAL_BYTES / PARTIAL_GROWTH;
        if is_slow || !KEPT_FRAME_BYTES.contains(&frame_bytes) {
            return self.partial.reserve_exact((frame_bytes - come).min(come * PARTIAL_GROWTH));
        }
        let mut kept = self.buffers.pool.take(|| Vec::with_capacity(KEPT_BYTES));
        kept.clear();
        kept.extend_from_slice(&self.partial);
        self.partial = kept;
    }

    fn take(&mut self, chunk: &mut impl Buf, wanted_bytes: usize) {
        let bytes = wanted_bytes.min(chunk.remaining());
        self.partial.extend_from_slice(&chunk.chunk()[..bytes]);
        chunk.advance(bytes);
    }

    /// The checked length of the frame that starts here; `None` while the prefix is not whole.
    fn frame_bytes(&self, start: &[u8]) -> Result<Option<usize>, BadLength> {
        let Some(&length) = start.first_chunk() else { return Ok(None) };
        let frame_bytes = u32::from_le_bytes(length) as usize;
        if !(FRAME_BYTES_MIN..=self.frame_bytes_max).contains(&frame_bytes) {
            return Err(BadLength { frame_bytes, frame_bytes_max: self.frame_bytes_max });
        }
        Ok(Some(frame_bytes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_large_commit_without_room_is_dropped() {
        let of_roles = |bytes, from| {
            let mut frame = frame(bytes, 0);
            frame[14..18].copy_from_slice(&[from, 0, 3, 0]);
            frame
        };
        let received = |cutter: &mut Cutter, bytes: &[u8]| {
            let mut frames = Vec::new();
            bytes.chunks(7000).for_each(|chunk| cutter.push_copy(chunk, &mut frames).unwrap());
            Vec::from_iter(frames.iter().map(Bytes::len))
        };
        let shared = buffers(500_000);
        let [mut first, mut second] = [(); 2].map(|()| Cutter::new(1 << 20, shared.clone()));
        let (client, log_server) = (6, 5);
        assert!(received(&mut first, &of_roles(900_000, client)[..400_000]).is_empty());
        let frames =
            [of_roles(300_000, client), of_roles(9000, client), of_roles(400_000, log_server)];
        assert_eq!(received(&mut second, &frames.concat()), [9000, 400_000]);
        drop(first);
        assert_eq!(received(&mut second, &frames.concat()), [300_000, 9000, 400_000]);
        assert_eq!(shared.commit_bytes.available_permits(), 500_000);
    }

    fn frame(bytes: usize, fill: u8) -> Vec<u8> {
        let mut frame = vec![fill; bytes];
        frame[..4].copy_from_slice(&(bytes as u32).to_le_bytes());
        frame
    }

    fn with_payload(head: Bytes, pieces: impl IntoIterator<Item = Bytes>) -> Frame {
        let mut payload = Payload::new();
        pieces.into_iter().for_each(|piece| payload.push(piece));
        Frame { head, payload }
    }

    proptest! {
        #[test]
        fn any_split_gives_the_same_frames(
            sizes in prop::collection::vec(FRAME_BYTES_MIN..700, 0..20),
            cuts in prop::collection::vec(1usize..300, 1..40),
        ) {
            let sent: Vec<Vec<u8>> =
                sizes.iter().enumerate().map(|(i, &bytes)| frame(bytes, i as u8)).collect();
            let mut wire = Bytes::from(sent.concat());
            let mut cutter = Cutter::new(700, buffers(0));
            let mut got = Vec::new();
            for cut in cuts.iter().cycle() {
                if wire.is_empty() {
                    break;
                }
                cutter.push(wire.split_to((*cut).min(wire.len())), &mut got).unwrap();
            }
            prop_assert_eq!(got, sent);
            prop_assert!(!cutter.is_inside_frame());
        }

        #[test]
        fn turns_are_the_frames(
            sizes in prop::collection::vec(
                (FRAME_BYTES_MIN..200, prop::collection::vec(0usize..40_000, 0..4)), 0..12),
            turn_bytes in 1usize..100_000,
        ) {
            let frames = sizes.iter().enumerate().map(|(i, (head, payload))| with_payload(
                frame(*head, i as u8).into(),
                payload.iter().map(|&bytes| vec![i as u8; bytes].into()),
            ));
            let frames: Vec<Frame> = frames.collect();
            let expected: Vec<u8> =
                frames.iter().flat_map(|frame| frame.to_bytes().to_vec()).collect();
            let mut pieces: VecDeque<Bytes> =
                frames.into_iter().flat_map(Frame::into_pieces).collect();
            let mut written = Vec::new();
            while !pieces.is_empty() {
                let mut chunks = Vec::new();
                next_turn(&mut pieces, turn_bytes, &mut chunks);
                let turn = chunks.concat();
                prop_assert!(turn.len() == turn_bytes || pieces.is_empty());
                written.extend(turn);
            }
            prop_assert_eq!(written, expected);
        }
    }

    #[test]
    fn small_frames_share_a_chunk_and_large_pieces_are_not_copied() {
        let large = Bytes::from(vec![7; COPY_BYTES_MAX + 1]);
        let small = || Frame::from(Bytes::from(frame(64, 1)));
        let with_large = with_payload(frame(64, 2).into(), [large.clone()]);
        let frames = (0..100).map(|_| small()).chain([with_large]).chain((0..100).map(|_| small()));
        let mut chunks = Vec::new();
        next_turn(&mut frames.flat_map(Frame::into_pieces).collect(), 1 << 20, &mut chunks);
        assert_eq!(chunks.len(), 3, "copied, large, copied");
        assert_eq!(chunks[1].as_ptr(), large.as_ptr());
    }

    #[test]
    fn large_writes_take_turns() {
        for (bytes, turns) in
            [(1, 1), (PACKET_BYTES, 1), (3 * PACKET_BYTES + 1, 4), (4 << 20, 13), (8 << 20, 26)]
        {
            let mut pieces = VecDeque::from([Bytes::from(vec![1; bytes])]);
            let (turn_bytes, mut taken) = (turn_bytes(bytes), 0);
            while !pieces.is_empty() {
                next_turn(&mut pieces, turn_bytes, &mut Vec::new());
                taken += 1;
            }
            assert_eq!(taken, turns, "{bytes} bytes");
        }
    }

    #[test]
    fn a_frame_inside_one_chunk_is_not_copied() {
        let chunk = Bytes::from([frame(64, 1), frame(80, 2)].concat());
        let mut got = Vec::new();
        Cutter::new(100, buffers(0)).push(chunk.clone(), &mut got).unwrap();
        assert_eq!(got.len(), 2);
        assert_eq!(got[1].as_ptr(), chunk[64..].as_ptr());
    }

    #[test]
    fn lengths_outside_the_limits_are_refused() {
        for bytes in [0usize, FRAME_BYTES_MIN - 1, 101, u32::MAX as usize] {
            let chunk = Bytes::copy_from_slice(&(bytes as u32).to_le_bytes());
            let refused = Cutter::new(100, buffers(0)).push(chunk.clone(), &mut Vec::new());
            assert_eq!(refused, Err(BadLength { frame_bytes: bytes, frame_bytes_max: 100 }));

            let mut byte_by_byte = Cutter::new(100, buffers(0));
            let refused: Vec<_> = (0..4)
                .map(|i| byte_by_byte.push(chunk.slice(i..=i), &mut Vec::new()).is_err())
                .collect();
            assert_eq!(refused, [false, false, false, true], "length {bytes}");
        }
    }
}

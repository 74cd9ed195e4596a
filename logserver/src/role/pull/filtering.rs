//! Applies a pull's filter: omits the bodies of blocks in which no record matches.
//!
//! ```text
//!  blocks, gathered and read as without a filter
//!    --> [ check each block ] --> a record matches -----------> sent unchanged
//!                             |-> no record matches ----------> only its entry, with 0 bytes (I12)
//!                             `-> over the decompression
//!                                 budget, or malformed -------> sent unchanged: the consumer filters it
//! ```
//!
//! A body is omitted whole or not at all, because a block's bytes and checksum are the same everywhere.
//! Filtering comes after gathering. A response therefore examines no more blocks than it could hold, and
//! advances as far as it would without this step. A read-ahead is valid for any filter with the same time
//! range.

use common::message::PulledBlock;
use common::packed::unpacked_bytes;
use common::{Cx, Filter, InjectedBug, Mark, Payload};

use super::gather::Gathered;

/// The bytes that a response may decompress for filtering, per byte of its size limit. This is a typical
/// compression ratio. Blocks that compress better are cheap to send unfiltered.
const UNPACKED_PER_BYTE: u64 = 4;

/// A response's bodies after filtering.
#[derive(Debug)]
pub(in crate::role) struct Filtered {
    pub(in crate::role) payload: Payload,
    /// The bytes that the event loop decompressed, in addition to the stored bodies.
    pub(in crate::role) unpacked_bytes: u64,
}

/// Omits the bodies of blocks without a match. `bytes_max` is the size limit of the response.
pub(in crate::role) fn apply_filter(
    cx: &mut Cx<'_>,
    filter: &Filter,
    bytes_max: u64,
    answer: &Gathered,
    blocks: &mut [PulledBlock],
    payload: Payload,
) -> Filtered {
    if filter.is_empty() {
        return Filtered { payload, unpacked_bytes: 0 };
    }
    let unpacked_max = bytes_max.saturating_mul(UNPACKED_PER_BYTE);
    let (mut kept, mut unpacked) = (Payload::new(), 0);
    let mut pieces = payload.pieces().iter();
    for (block, (_, stored)) in blocks.iter_mut().zip(&answer.blocks) {
        let mut body = Payload::new();
        while body.len() < block.bytes as usize {
            body.push(pieces.next().expect("the payload has the body of each block").clone());
        }
        assert_eq!(body.len(), block.bytes as usize, "a piece belongs to one block");
        let whole = body.contiguous();
        let to_unpack = unpacked_bytes(&whole);
        let is_wanted = if unpacked + to_unpack > unpacked_max && to_unpack > 0 {
            cx.mark(Mark::SentUnjudged);
            true
        } else {
            unpacked += to_unpack;
            // A malformed block is sent, so that the consumer sees the error.
            filter.matches_any_at(&whole, stored.commit_time).unwrap_or(true)
        };
        if is_wanted && !(cx.has_bug(InjectedBug::SiftTooMuch) && cx.rng.chance(1, 20)) {
            body.pieces().iter().for_each(|piece| kept.push(piece.clone()));
        } else {
            cx.mark(Mark::BlockLeftOut);
            block.bytes = 0;
        }
    }
    assert_eq!(pieces.len(), 0, "bytes behind the last block");
    assert!(
        kept.len() <= payload.len() && unpacked <= unpacked_max,
        "{} of {} bytes are kept, {unpacked} of {unpacked_max} were unpacked",
        kept.len(),
        payload.len()
    );
    Filtered { payload: kept, unpacked_bytes: unpacked }
}

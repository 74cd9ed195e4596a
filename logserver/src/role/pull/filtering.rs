//! Sifting: blocks of an answer in which a pull's filter wants no record stay here.
//!
//! ```text
//!  gathered, and read, as without a filter
//!    --> [ judge each block ] --> any record is wanted ------> sent as it is
//!                             |-> none is -------------------> its entry alone, with 0 bytes (I12)
//!                             `-> it would take too much room
//!                                 to unpack, or is damaged --> sent as it is: the consumer judges
//! ```
//!
//! Blocks are left out whole or not at all, since their bytes and checksums are the same everywhere. So an
//! answer looks at no more than it could have held, goes on as far in the log as it would have without a
//! filter, and what was read ahead is good for any with the same time range.

use common::message::PulledBlock;
use common::packed::unpacked_bytes;
use common::{Cx, Filter, InjectedBug, Mark, Payload};

use super::gather::Gathered;

/// What one answer may unpack to judge it, for each byte that it may hold: as much as is usual for blocks
/// that are packed. Whoever packs better sends few bytes anyway.
const UNPACKED_PER_BYTE: u64 = 4;

/// An answer's bodies after sifting.
#[derive(Debug)]
pub(in crate::role) struct Filtered {
    pub(in crate::role) payload: Payload,
    /// What the loop has gone through beside the bodies.
    pub(in crate::role) unpacked_bytes: u64,
}

/// Leaves blocks out that the filter does not want. `bytes_max` is what the answer might have held.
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
            // Whoever asks hears what is wrong with it.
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

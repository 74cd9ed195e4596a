//! Makes every append conflict with the transactions that have read its stream's next offset (I31).

use bytes::BytesMut;
use common::message::CommitRequest;
use common::transaction::append_key;
use common::{KeyRange, Ranges};
use smallvec::SmallVec;

/// The write ranges of many small transactions share an allocation of this size.
const ARENA_BYTES: usize = 2048;

/// Adds a write of the append key of each user's stream that gets records.
pub(crate) fn declare(arena: &mut BytesMut, request: &mut CommitRequest) {
    let streams = request.sections.chunk_by(|one, next| one.stream == next.stream);
    let streams = streams.map(|sections| sections[0].stream).filter(|id| !id.is_system());
    let mut keys = SmallVec::<[_; 4]>::from_iter(streams.map(append_key));
    if keys.is_empty() {
        return;
    }
    // The transactions of a client's batch often write the same streams.
    keys.sort_unstable();
    keys.dedup();
    let bytes = request.writes.key_bytes() + keys.as_flattened().len();
    if arena.capacity() < bytes {
        *arena = BytesMut::with_capacity(bytes.max(ARENA_BYTES));
    }
    let ends = keys.iter().map(|key| KeyRange::point(key));
    request.writes = Ranges::in_arena(arena, request.writes.iter().chain(ends));
}

//! The result of a transaction.

use crate::{Offset, Position, Stream, StreamId, Version};

/// A transaction that has committed.
#[derive(Clone, Debug)]
pub struct Committed<T = ()> {
    /// What the closure returned.
    pub value: T,
    /// The commit version; the read version if nothing was written.
    pub version: Version,
    /// How often the closure ran.
    pub attempts: u32,
    /// An earlier call had committed under the same [id](crate::RunOptions::idempotency_id). This one stored
    /// nothing, and has that call's version and offsets.
    pub is_repeat: bool,
    pub(super) index: Option<u16>,
    pub(super) offsets: Vec<(StreamId, Option<Offset>)>,
}

impl<T> Committed<T> {
    /// Its place in the commit order. `None` if nothing was written.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        Some(Position { version: self.version, index: self.index? })
    }

    /// The offset of the transaction's first record in a stream. `None` if it wrote none, or if the reply was
    /// lost and the record could not be located afterwards.
    #[must_use]
    pub fn offset(&self, stream: &Stream) -> Option<Offset> {
        self.offsets.iter().find(|(id, _)| *id == stream.id)?.1
    }

    #[doc(hidden)]
    pub fn with_value<U>(self, value: U) -> Committed<U> {
        let Self { version, attempts, is_repeat, index, offsets, .. } = self;
        Committed { value, version, attempts, is_repeat, index, offsets }
    }
}

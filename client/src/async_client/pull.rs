//! The async client's pull: a consumer's position in the log.

use common::Version;

use super::Client;
use crate::Error;
use crate::handle::{Reader, closed};
use crate::session::Pulled;

/// Whole versions of some streams, delivered in order.
#[derive(Debug)]
pub struct Pull {
    reader: Reader,
    /// Keeps the session running.
    _client: Client,
}

impl Pull {
    pub(super) const fn new(client: Client, reader: Reader) -> Self {
        Self { reader, _client: client }
    }

    /// Waits for the next versions, or returns only a watermark if none arrive for a while. The future may be
    /// dropped and the call repeated without losing any.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for a gap or damage, [`Error::FixRequest`] when the records are trimmed or the
    /// stream does not exist. The pull then stays where it is.
    pub async fn next(&mut self) -> Result<Pulled, Error> {
        self.next_until(Version::ZERO).await
    }

    /// Like [`Pull::next`], but also returns once the watermark reaches `want`. A reader at that version
    /// needs the watermark to know that it has every record through it.
    ///
    /// # Errors
    /// As [`Pull::next`].
    pub async fn next_until(&mut self, want: Version) -> Result<Pulled, Error> {
        self.reader.pull(want).await.ok_or_else(closed)?
    }
}

//! Reads a snapshot without its manifest, from a position that a cursor can hold.
//!
//! A snapshot's chunks are consecutive in its stream, and its manifest follows them.

use common::{Code, Offset, StreamId, Version};

use super::Snapshot;
use super::format::{self, Stored};
use crate::handle::{Reader, SessionHandle};
use crate::{Error, PullFrom, RecordRun};

/// The records of one snapshot, chunk by chunk.
#[derive(Debug)]
pub struct Chunks {
    handle: SessionHandle,
    stream: StreamId,
    through: Version,
    /// In the stream of the chunks.
    position: Version,
    next_offset: Offset,
    /// `None` after the manifest.
    reader: Option<Reader>,
}

impl Snapshot {
    /// The stream of its chunks, and the version before the first. `None` if records were deleted from it.
    #[must_use]
    pub fn position(&self) -> Option<(StreamId, Version)> {
        let (first, _) = self.chunks.first().filter(|_| self.is_complete())?;
        Some((self.store, first.minus_saturating(1)))
    }
}

impl Chunks {
    /// Opens the snapshot of `stream` through a version, at its [position](Snapshot::position).
    ///
    /// # Errors
    /// If too many pulls are open.
    pub async fn open(
        handle: &SessionHandle,
        stream: StreamId,
        through: Version,
        (store, after): (StreamId, Version),
    ) -> Result<Self, Error> {
        let reader = handle.reader(PullFrom::after(vec![store], after).bytes_max(1)).await?;
        let (handle, position) = (handle.clone(), after);
        Ok(Self {
            handle,
            stream,
            through,
            position,
            next_offset: Offset::ZERO,
            reader: Some(reader),
        })
    }

    /// The next records; none at the end.
    ///
    /// # Errors
    /// [`Code::CursorMoved`] if the snapshot at this position ends at another version, and
    /// [`Code::AbandonedVersion`] if a restore has lost the rest of it.
    pub async fn next(&mut self) -> Result<Vec<RecordRun>, Error> {
        let (stream, mut found) = (self.stream, Vec::new());
        let Some(reader) = &mut self.reader else { return Ok(found) };
        let (mut pulled, mut latest) = (reader.next(self.position.plus(1)).await?, None);
        while pulled.batches.is_empty() {
            let end = match latest {
                Some(latest) => latest,
                None => *latest.insert(self.handle.read_version().await?),
            };
            if pulled.through >= end {
                let detail = format!(
                    "the rest of the snapshot of {stream} through {} is lost",
                    self.through
                );
                return Err(Error::new(Code::AbandonedVersion, detail));
            }
            pulled = reader.next(end).await?;
        }
        self.position = pulled.through;
        for run in pulled.batches.iter().flat_map(|batch| batch.runs()) {
            match Stored::from_run(stream, &run)? {
                Stored::Chunk { runs, .. }
                    if runs.first().is_some_and(|first| first.offset >= self.next_offset) =>
                {
                    self.next_offset = runs[runs.len() - 1].end_offset();
                    found.extend(runs);
                }
                Stored::Manifest(Snapshot { through, .. }) if through != self.through => {
                    let detail = format!(
                        "the snapshot of {stream} ends at {through}, but its reader continues after {}",
                        self.through
                    );
                    return Err(Error::new(Code::CursorMoved, detail));
                }
                Stored::Manifest(snapshot) if snapshot.end_offset == self.next_offset => {
                    self.reader = None;
                    break;
                }
                _ => return Err(format::corrupt(stream)),
            }
        }
        Ok(found)
    }
}

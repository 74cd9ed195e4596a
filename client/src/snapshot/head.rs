//! Finds the newest snapshot at the end of a snapshot stream.

use common::catalog::Catalog;
use common::{Code, StreamId, Version};

use super::format::{self, Stored};
use super::{Snapshot, describe, read_stored};
use crate::Error;
use crate::handle::SessionHandle;

pub(super) struct Head {
    pub(super) last_version: Version,
    /// Zero if there is no snapshot.
    pub(super) manifest_version: Version,
    pub(super) snapshot: Option<Snapshot>,
}

impl Head {
    /// If a salvage or restore has lost the snapshot's first chunks, it is incomplete or absent. `catalog`
    /// must have the stream.
    pub(super) async fn read(
        handle: &SessionHandle,
        catalog: &Catalog,
        stream: StreamId,
        store: StreamId,
    ) -> Result<Self, Error> {
        let (state, _) = describe(handle, store).await?;
        let (last_version, trim) = (state.last_version, state.trimmed_through);
        let found = Self::find(handle, catalog, stream, store, last_version).await;
        let is_trimmed = match &found {
            Ok(head) => head.snapshot.as_ref().is_some_and(|of| of.is_trimmed_by(trim)),
            Err(error) => error.code() == Code::Trimmed,
        };
        // A compaction trims a snapshot only after it has written a newer one.
        if !is_trimmed || describe(handle, store).await?.0.last_version != last_version {
            return found;
        }
        let first_offset = describe(handle, stream).await?.0.first_offset;
        let remaining = found.ok().and_then(|head| {
            // A stream that has all the remainder's records, and others, must not be trimmed to it.
            let remainder = head.snapshot?.remainder_after(trim)?;
            (remainder.start_offset < first_offset)
                .then_some(Self { snapshot: Some(remainder), ..head })
        });
        Ok(remaining.unwrap_or(Self {
            last_version,
            manifest_version: Version::ZERO,
            snapshot: None,
        }))
    }

    async fn find(
        handle: &SessionHandle,
        catalog: &Catalog,
        stream: StreamId,
        store: StreamId,
        last_version: Version,
    ) -> Result<Self, Error> {
        let mut head = Self { last_version, manifest_version: last_version, snapshot: None };
        while head.manifest_version > Version::ZERO {
            let version = head.manifest_version;
            let earlier = match read_stored(handle, stream, store, version).await? {
                Stored::Manifest(of) if catalog.has_lost_before(stream, of.end_offset, version) => {
                    of.chunks[0].0
                }
                Stored::Manifest(of) => {
                    return Ok(Self { snapshot: Some(Snapshot { store, ..of }), ..head });
                }
                Stored::Chunk { manifest, .. } => manifest,
            };
            if earlier >= version {
                return Err(format::corrupt(stream));
            }
            head.manifest_version = earlier;
        }
        Ok(head)
    }
}

impl Snapshot {
    fn is_trimmed_by(&self, trim: Version) -> bool {
        self.chunks.first().is_some_and(|(first, _)| *first <= trim)
    }

    fn remainder_after(mut self, trim: Version) -> Option<Self> {
        let lost = self.chunks.iter().take_while(|(version, _)| *version <= trim);
        self.start_offset = lost.fold(self.start_offset, |start, (_, end)| start.max(*end));
        self.drop_deleted_chunks();
        Some(self).filter(|remainder| !remainder.chunks.is_empty())
    }
}

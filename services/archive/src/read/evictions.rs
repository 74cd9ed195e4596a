//! Decides which evictions may go ahead (I23, I24).

use std::collections::BTreeMap;

use common::archive::{ArchiveId, Eviction, Response};
use common::{LogBug, Version};

use super::{Ranges, Reader};
use crate::snapshot::Snapshot;
use crate::{Error, Result};

impl Reader {
    /// Downloads the blocks that each eviction would free, which are above the given version. Returns the
    /// evictions whose blocks are all intact, and notes the damage of the others for a repair.
    pub(super) async fn verify(
        &self,
        snapshot: &Snapshot,
        planned: &[(Version, Eviction)],
    ) -> Result<Response> {
        let limit = self.evictable_version(snapshot);
        let starts = snapshot.unbroken_starts(|_| Version::MAX);
        let mut allowed = BTreeMap::new();
        for &(after, eviction) in planned {
            let row = snapshot.stream(eviction.stream);
            // This replica lacks a trim, and the archive the records of that trim.
            let lacks_records = starts(&row).first_offset > eviction.base_offset;
            let is_damaged = self.has_damage(eviction.stream, after, eviction.last);
            if row.is_pinned || eviction.last > limit || lacks_records || is_damaged {
                continue;
            }
            if eviction.archive != ArchiveId::default()
                && !snapshot.manifest.continues(eviction.archive, after)
            {
                return Err(self.other_archive());
            }
            allowed.insert(eviction.stream, (after, eviction));
        }
        let ranges =
            allowed.iter().map(|(stream, (after, eviction))| (*stream, *after, eviction.last));
        let ranges = Ranges::from_iter(ranges);
        let uncached = self.uncached();
        let mut ends = BTreeMap::new();
        let mut position = Version::ZERO;
        while let Some(scanned) = uncached.scan(snapshot, &ranges, &mut position).await? {
            ends.extend(
                scanned
                    .blocks
                    .iter()
                    .map(|(end, block)| (block.entry.stream, (end.version, end.offset))),
            );
            for error in scanned.damage.iter().filter(|_| !self.has_bug(LogBug::EvictedUnverified))
            {
                let scope = error.damaged_scope()?;
                allowed.retain(|stream, _| !scope.streams.may_have(*stream));
                self.note_damage(error);
            }
        }
        let mut verified = Vec::new();
        for (stream, (_, mut eviction)) in allowed {
            let Eviction { last, end_offset, .. } = eviction;
            if ends.get(&stream) != Some(&(last, end_offset))
                && !self.has_bug(LogBug::EvictedUnverified)
            {
                return Err(Error::diverged(format!(
                    "{stream} ends at {end_offset} in {last} here, but not there"
                )));
            }
            eviction.archive = snapshot.manifest.archive;
            verified.push(eviction);
        }
        Ok(Response::Checked(limit, verified))
    }

    fn evictable_version(&self, Snapshot { manifest, .. }: &Snapshot) -> Version {
        let members = self.members();
        if members.0.is_empty() || self.has_bug(LogBug::EvictedUnshared) {
            manifest.version
        } else if members.own(manifest) {
            // Two manifests have it, so the newest one may get lost.
            members.shared_version(manifest).min(manifest.previous_version)
        } else {
            Version::ZERO
        }
    }
}

//! Serves a pull that reaches evicted blocks. Only those come from the archive, and the rest of their
//! versions from the disk: the archive's copies of other blocks are unverified, and may predate a salvage.
//!
//! ```text
//! Pull --> read the evicted blocks --> gather and read the others through that version --> merge, respond
//! ```

use bytes::Bytes;
use common::archive::{self, ArchivedBlock, Request};
use common::message::{Pull, PulledVersion};
use common::{Cx, Endpoint, Mark, SegmentId, StreamId, Version};

use super::ahead::Read;
use super::gather::Gathered;
use super::{
    Pulls, READING_WITH_ARCHIVE_MAX, Reading, Wanted, bytes_max_of, gather_for, judge_trims,
};
use crate::log::index::BlockRef;
use crate::log::store::disk_index::Found;
use crate::log::{Edition, Log};
use crate::role::{self, LogServer, lookup};

/// The evicted streams of a pull, ascending, each with its last evicted version.
pub(in crate::role) type EvictedEnds = Vec<(StreamId, Version)>;

/// The archive's part of a response.
#[derive(Clone, Debug)]
pub(in crate::role) struct ArchivedPart {
    /// As they were when the archive was asked.
    pub(in crate::role) ends: EvictedEnds,
    pub(in crate::role) through: Version,
    pub(in crate::role) blocks: Vec<ArchivedBlock>,
}

impl LogServer {
    pub(super) fn pull_from_archive(&mut self, cx: &mut Cx<'_>, from: Endpoint, pull: Pull) {
        let evictions = Vec::from_iter(self.log.store().evicted_after(&pull.streams, pull.after));
        let newest = evictions.iter().max_by_key(|eviction| eviction.last);
        let newest = newest.expect("the pull needs the archive");
        let ends = Vec::from_iter(evictions.iter().map(|evicted| (evicted.stream, evicted.last)));
        // The pull has missed nothing through a stream's trim, but the archive cannot tell.
        let starts =
            ends.iter().map(|(id, _)| (*id, pull.after.max(self.log.store().trimmed_through(*id))));
        let through = newest.last.min(self.log.served_limit());
        // Archived blocks beyond the disk's part would be read in vain.
        let through = self
            .pulls
            .plan_local(cx, &self.log, &pull, &ends, through)
            .map_or(through, |local| local.through);
        let mut read = archive::Read::new(starts.collect(), through, bytes_max_of(cx, &pull));
        read.needs = Some((newest.archive, newest.last));
        read.time_range = pull.filter.time_range();
        read.ends.clone_from(&ends);
        self.archive.ask(
            cx,
            &self.epochs,
            Request::Read(read),
            role::archive::Then::Pull(from, pull, ends),
        );
    }

    /// Adds the blocks on the disk to the archive's part, and responds.
    pub(in crate::role) fn complete_from_disk(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        part: ArchivedPart,
    ) {
        // The disk must still have all that the archive was not asked for.
        let has_evicted_more = (self.log.store().evicted_after(&pull.streams, pull.after))
            .any(|evicted| end_of(&part.ends, evicted.stream) < evicted.last.min(part.through));
        // A stream may have moved away, and returned from a replica that evicts less.
        let has_regained =
            part.ends.iter().any(|(id, end)| self.log.store().freed_through(*id) < *end);
        if has_evicted_more
            || has_regained
            || part.through > self.log.served_limit()
            || judge_trims(&self.log, &self.epochs, &pull).is_err()
        {
            return self.serve_again(cx, from, pull);
        }
        cx.mark(Mark::ArchiveRead);
        match self.pulls.plan_local(cx, &self.log, &pull, &part.ends, part.through) {
            Ok(answer) if answer.blocks.is_empty() => {
                self.answer_read(cx, from, pull, merge(answer, Vec::new(), part.blocks));
            }
            _ if self.pulls.is_reading_full(&self.lookups, READING_WITH_ARCHIVE_MAX) => {
                self.pulls.enqueue(from, pull)
            }
            Err(missing) => self.lookups.seek(
                cx,
                &mut self.log,
                missing,
                lookup::Then::Complete { from, pull, part },
            ),
            Ok(answer) => {
                cx.mark(Mark::ArchiveReadMerged);
                let archived = part.blocks;
                self.pulls.begin_read(
                    cx,
                    &mut self.log,
                    Reading { from, pull, answer, archived, wanted: Wanted::Now },
                );
            }
        }
    }
}

impl Pulls {
    /// Selects the blocks through `limit` that are not evicted, as far as one read allows.
    fn plan_local(
        &self,
        cx: &Cx<'_>,
        log: &Log,
        pull: &Pull,
        ends: &EvictedEnds,
        limit: Version,
    ) -> Found<Gathered> {
        let streams = pull.streams.iter().copied();
        let streams = Vec::from_iter(streams.filter(|stream| end_of(ends, *stream) < limit));
        if streams.is_empty() {
            return Ok(Gathered { through: limit, ..Gathered::default() });
        }
        // Only for a waiting consumer is the rest of a read kept.
        let pace = &self.pace;
        let room = if pull.wait_ms > 0 { pace.read_room(cx) } else { pace.answer_room(cx) };
        let mut answer = gather_for(cx, log, pull, &streams, limit, room.bytes)?;
        answer.split_off(room);
        Ok(answer)
    }
}

/// The blocks from the disk, with the archived ones through the same version.
pub(super) fn merge(local: Gathered, bodies: Vec<Bytes>, archived: Vec<ArchivedBlock>) -> Read {
    if archived.is_empty() {
        return Read::new(local, bodies);
    }
    let through = local.through;
    let buffer_bytes = local.read_bytes();
    let mut all = Vec::from_iter(local.blocks.into_iter().zip(bodies));
    for block in archived.into_iter().take_while(|block| block.version <= through) {
        let ArchivedBlock { version, commit_time, entry, body, .. } = block;
        let block = BlockRef {
            version,
            commit_time,
            base_offset: entry.base_offset,
            record_count: entry.record_count,
            bytes: entry.bytes,
            checksum: entry.checksum,
            segment: SegmentId::ZERO,
            at: 0,
            edition: Edition::FIRST,
        };
        all.push(((entry.stream, block), body));
    }
    all.sort_by_key(|((stream, block), _)| (block.version, *stream));
    // The limits of a response count them as one read of a file.
    let mut at = 0;
    for ((_, block), _) in &mut all {
        *block = BlockRef { segment: SegmentId::ZERO, at, ..*block };
        at += u64::from(block.bytes);
    }
    let (blocks, bodies): (Vec<_>, _) = all.into_iter().unzip();
    let version_of = |blocks: &[(StreamId, BlockRef)]| {
        let BlockRef { version, commit_time, .. } = blocks[0].1;
        assert!(
            blocks.is_sorted_by(|one, next| one.0 < next.0),
            "I23: a block of {version} is both evicted and on the disk"
        );
        PulledVersion { version, commit_time, block_count: blocks.len() as u32 }
    };
    let versions = blocks.chunk_by(|one, next| one.1.version == next.1.version).map(version_of);
    Read::new(Gathered { through, versions: versions.collect(), blocks }, bodies)
        .with_buffers(buffer_bytes)
}

fn end_of(ends: &EvictedEnds, stream: StreamId) -> Version {
    let found = ends.binary_search_by_key(&stream, |(stream, _)| *stream);
    found.map_or(Version::ZERO, |index| ends[index].1)
}

/// Whether the next blocks of a pull are not all on the disk.
pub(super) fn needs_archive(log: &Log, pull: &Pull) -> bool {
    pull.after < log.served_limit()
        && log.store().evicted_after(&pull.streams, pull.after).next().is_some()
}

//! Serves the pulls and seeks that reach evicted blocks.

use common::archive::{ArchivedBlock, Read, Request};
use common::message::{CopiedTrim, Locate, Place, Pull, PulledVersion};
use common::{Code, Cx, Endpoint, Mark, SegmentId, Version};

use super::Then;
use crate::log::Edition;
use crate::log::index::BlockRef;
use crate::role::LogServer;
use crate::role::pull::gather::Gathered;
use crate::role::pull::{ahead, bytes_max_of};

impl LogServer {
    /// Whether the next blocks of a pull are not all on the disk.
    pub(in crate::role) fn needs_archive(&self, pull: &Pull) -> bool {
        pull.after < self.served_limit()
            && self.log.evicted_after(&pull.streams, pull.after).next().is_some()
    }

    /// Reads all streams of the pull from the archive, through the last evicted block of any of them.
    pub(in crate::role) fn pull_from_archive(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
    ) {
        let evictions = self.log.evicted_after(&pull.streams, pull.after);
        let last = *evictions.max_by_key(|of| of.last).expect("the pull needs the archive");
        // The pull has missed nothing through a stream's trim, but the archive cannot tell.
        let starts =
            pull.streams.iter().map(|id| (*id, pull.after.max(self.log.trimmed_through(*id))));
        let through = last.last.min(self.served_limit());
        let mut read = Read::new(starts.collect(), through, bytes_max_of(cx, &pull));
        (read.needs, read.time_range) = (Some((last.archive, last.last)), pull.filter.time_range());
        let evictions = self.log.evicted_after(&pull.streams, pull.after);
        read.evicted = evictions.map(|eviction| (eviction.stream, eviction.last)).collect();
        self.ask_archive(cx, Request::Read(read), Then::Pull(from, pull));
    }

    pub(super) fn answer_from_archive(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        pull: Pull,
        through: Version,
        blocks: Vec<ArchivedBlock>,
    ) {
        cx.mark(Mark::ArchiveRead);
        let (mut answer, mut bodies) = (Gathered { through, ..Gathered::default() }, Vec::new());
        // The throttle and the read-ahead count the blocks as one read of a file.
        let mut at = 0;
        for ArchivedBlock { version, commit_time, entry, body, .. } in blocks {
            match answer.versions.last_mut().filter(|last| last.version == version) {
                Some(last) => last.block_count += 1,
                None => {
                    answer.versions.push(PulledVersion { version, commit_time, block_count: 1 })
                }
            }
            let block = BlockRef {
                version,
                commit_time,
                base_offset: entry.base_offset,
                record_count: entry.record_count,
                bytes: entry.bytes,
                checksum: entry.checksum,
                segment: SegmentId::ZERO,
                at,
                edition: Edition::FIRST,
            };
            at += u64::from(entry.bytes);
            answer.blocks.push((entry.stream, block));
            bodies.push(body);
        }
        self.answer_read(cx, from, pull, ahead::Read::new(answer, bodies));
    }

    /// Refuses a request whose blocks the archive lacks. Only this server's own trims count (I25): the
    /// archive's may be those of a copy of the cluster.
    pub(super) fn refuse_removed(&self, cx: &mut Cx<'_>, then: &Then, trim: CopiedTrim) {
        let CopiedTrim { stream, through, first_offset } = trim;
        let (code, detail) = match self
            .log
            .trim_of(stream)
            .filter(|own| own.first_offset >= first_offset)
        {
            // The repeated request finds that trim.
            Some(own) => (
                Code::Overloaded,
                format!("{stream} was trimmed through {} meanwhile", own.through),
            ),
            None => (
                Code::Corrupt,
                format!(
                    "archive_missing: {stream} is trimmed through {through} in the archive, but not here"
                ),
            ),
        };
        self.refuse_asker(cx, then, code, detail);
    }

    /// Passes a seek to the archive if its target may be among the evicted blocks. Returns whether it did.
    pub(in crate::role) fn locate_in_archive(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        locate: Locate,
    ) -> bool {
        let Some(evicted) = self.log.evicted(locate.stream).copied() else { return false };
        let place = match locate.place {
            Place::Time(time) if time <= evicted.eviction.commit_time => locate.place,
            Place::Offset(offset) if offset < evicted.eviction.end_offset => locate.place,
            Place::Bytes(kept) => {
                let local_bytes = self.visible_bytes(locate.stream);
                let Some(rest) = kept.checked_sub(local_bytes) else { return false };
                Place::Bytes(rest)
            }
            _ => return false,
        };
        let start = (evicted.trim.through, evicted.trim.first_offset);
        let request = Request::Locate { eviction: evicted.eviction, start, place };
        self.ask_archive(cx, request, Then::Locate(from, locate));
        true
    }
}

//! Serves the seeks that reach evicted blocks, and refuses requests for blocks that the archive has purged.

use common::archive::Request;
use common::message::{CopiedTrim, Locate, Place};
use common::{Code, Cx, Endpoint};

use super::{Then, refuse_asker};
use crate::role::LogServer;
use crate::role::trim::visible_bytes;

impl LogServer {
    /// Refuses a request whose blocks the archive lacks. Only this server's own trims count (I25): the
    /// archive's may be those of a copy of the cluster.
    pub(super) fn refuse_removed(&self, cx: &mut Cx<'_>, then: &Then, trim: CopiedTrim) {
        let CopiedTrim { stream, through, first_offset } = trim;
        let (code, detail) = match self
            .log
            .store()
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
        refuse_asker(cx, &self.epochs, then, code, detail);
    }

    /// Passes a seek to the archive if its target may be among the evicted blocks. Returns whether it did.
    pub(in crate::role) fn locate_in_archive(
        &mut self,
        cx: &mut Cx<'_>,
        from: Endpoint,
        locate: Locate,
    ) -> bool {
        let Some(evicted) = self.log.store().evicted(locate.stream).copied() else { return false };
        let place = match locate.place {
            Place::Time(time) if time <= evicted.eviction.commit_time => locate.place,
            Place::Offset(offset) if offset < evicted.eviction.end_offset => locate.place,
            Place::Bytes(kept) => {
                let local_bytes = visible_bytes(&self.log, locate.stream);
                let Some(rest) = kept.checked_sub(local_bytes) else { return false };
                Place::Bytes(rest)
            }
            _ => return false,
        };
        let start = (evicted.trim.through, evicted.trim.first_offset);
        let request = Request::Locate { eviction: evicted.eviction, start, place };
        self.archive.ask(cx, &self.epochs, request, Then::Locate(from, locate));
        true
    }
}

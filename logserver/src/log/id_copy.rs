//! Reads the [copy of a segment's id blocks](crate::format::id_copy): first its last page, which has its
//! size.

use bytes::Bytes;
use common::disk::{DiskError, DiskOp, Lane, PAGE_BYTES};
use common::{Cx, SegmentId};

use super::io::Purpose;
use super::segments::Seal;
use super::{Log, LogEvent};
use crate::format::id_copy::IdCopy;
use crate::format::segment::trailer_offset;

impl Log {
    pub(crate) fn may_have_id_copy(&self, id: SegmentId) -> bool {
        let segment = &self.store.segments()[&id];
        segment.seal == Seal::Sealed && !segment.edition.has_gaps() && !id.is_history()
    }

    /// [`LogEvent::IdCopy`] reports the result.
    pub(crate) fn read_id_copy(&mut self, cx: &mut Cx<'_>, id: SegmentId) {
        self.read_before_trailer(cx, id, PAGE_BYTES);
    }

    pub(super) fn handle_id_copy(
        &mut self,
        cx: &mut Cx<'_>,
        id: SegmentId,
        bytes: u64,
        result: Result<Bytes, DiskError>,
    ) {
        self.store.unpin(id);
        let pages = result.unwrap_or_default();
        let segment = &self.store.segments()[&id];
        let room = trailer_offset(segment.file_bytes).saturating_sub(segment.frames_end);
        match IdCopy::stored_bytes(&pages) {
            Some(stored) if bytes < stored && stored <= room => {
                self.read_before_trailer(cx, id, stored);
            }
            _ => self.io.emit(LogEvent::IdCopy { bodies: IdCopy::decode(&pages) }),
        }
    }

    fn read_before_trailer(&mut self, cx: &mut Cx<'_>, id: SegmentId, bytes: u64) {
        self.store.pin(id);
        let segment = &self.store.segments()[&id];
        let (file, offset) = (segment.file(id), trailer_offset(segment.file_bytes) - bytes);
        let op = DiskOp::Read { file, offset, bytes };
        self.io.request(cx, Lane::Background, Purpose::IdCopy { id, bytes }, op);
    }
}

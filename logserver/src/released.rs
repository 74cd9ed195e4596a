//! Released names of items that have been renamed. They keep working, and are hidden from the documentation.

use core::ops::Range;

use common::{NodeId, SegmentId, StreamId};

use crate::format::contents::{Contents, FencePointer, PageEntry, PageOwner, StreamSummary};
use crate::format::frame::BlockEntry;
use crate::format::scan::ScannedFrame;
use crate::format::segment::Footer;

pub(crate) mod root {
    pub use crate::RepairStatus as MendStatus;
}

pub(crate) mod contents {
    pub use crate::format::contents::{
        FencePointer as Heading, PAGE_ENTRIES as LEAF_ENTRIES, PageEntry as LeafEntry,
        PageOwner as LeafOwner, StreamSummary as Chapter, check_index_page as check_leaf,
        encode_index_pages as encode_leaves, page_count as leaf_count, page_entry as leaf_entry,
    };
}

pub(crate) mod segment {
    pub use crate::format::segment::CompactedEnd as CondensedEnd;
}

#[doc(hidden)]
impl StreamSummary {
    #[must_use]
    pub const fn leaves(&self) -> Range<u32> {
        self.index_pages()
    }
}

#[doc(hidden)]
impl Contents {
    #[must_use]
    pub const fn leaf_owner(&self, node: NodeId, segment: SegmentId) -> PageOwner {
        self.page_owner(node, segment)
    }

    #[must_use]
    pub const fn leaf_count(&self) -> u32 {
        self.page_count()
    }

    #[must_use]
    pub const fn chapter_count(&self) -> usize {
        self.summary_count()
    }

    #[must_use]
    pub fn chapter(&self, stream: StreamId) -> Option<StreamSummary> {
        self.summary(stream)
    }

    pub fn chapters(&self) -> impl ExactSizeIterator<Item = StreamSummary> + '_ {
        self.summaries()
    }

    pub fn leaf_of_last(
        &self,
        summary: &StreamSummary,
        is_before: impl Fn(FencePointer) -> bool,
    ) -> u32 {
        self.page_of_last(summary, is_before)
    }
}

#[doc(hidden)]
impl ScannedFrame {
    #[must_use]
    pub fn leaf_entry(&self, index: usize, entry: &BlockEntry) -> PageEntry {
        self.page_entry(index, entry)
    }
}

#[doc(hidden)]
impl Footer {
    #[must_use]
    pub fn leaves_offset(&self, footer_offset: u64) -> u64 {
        self.index_pages_offset(footer_offset)
    }
}

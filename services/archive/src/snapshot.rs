//! A manifest with its tables and the root of its index. Snapshots share the pages that have not changed.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use common::{StreamId, Version};

use crate::format::manifest::{GapRow, Manifest, PageRef, StreamRow, Trim};
use crate::format::{Codec, encode};
use crate::index::Index;

/// A page is split when it has more rows.
const PAGE_ROWS_MAX: usize = if cfg!(test) { 4 } else { 2048 };
/// Beyond this number of gaps, a new one extends the last one of its stream.
const GAPS_MAX: usize = if cfg!(test) { 4 } else { 100_000 };

#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) manifest: Manifest,
    pub(crate) streams: Table<StreamRow>,
    pub(crate) gaps: Table<GapRow>,
    pub(crate) index: Index,
}

/// Rows in the order of their keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table<R> {
    /// None is empty.
    pub(crate) pages: Vec<Page<R>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Page<R> {
    pub(crate) rows: Rc<Vec<R>>,
    /// `None` if it has changed since it was stored.
    pub(crate) stored: Option<PageRef>,
}

pub(crate) trait Row: Codec + Copy + PartialEq {
    fn key(&self) -> u64;
}

impl Row for StreamRow {
    fn key(&self) -> u64 {
        self.stream.0
    }
}

impl Row for GapRow {
    fn key(&self) -> u64 {
        self.number
    }
}

impl Snapshot {
    /// A stream that the archive does not list has had no record.
    pub(crate) fn stream(&self, stream: StreamId) -> StreamRow {
        let row = self.streams.from(stream.0).next().filter(|row| row.stream == stream);
        row.copied().unwrap_or(StreamRow { stream, ..StreamRow::default() })
    }

    /// A stream's blocks that the objects must have are above the first version, through the second.
    pub(crate) fn kept_range(&self, stream: StreamId) -> (Version, Version) {
        let row = self.stream(stream);
        (row.removed.through, row.end.version)
    }

    /// For each stream, the trim from which the archive has all blocks through its `end`.
    pub(crate) fn unbroken_starts(
        &self,
        end: impl Fn(StreamId) -> Version,
    ) -> impl Fn(&StreamRow) -> Trim {
        let mut starts = BTreeMap::<StreamId, Trim>::new();
        for gap in self.gaps.iter().filter(|gap| gap.after < end(gap.stream)) {
            let start = starts.entry(gap.stream).or_default();
            *start = start.furthest(gap.trim);
        }
        move |row| starts.get(&row.stream).map_or(row.removed, |start| row.removed.furthest(*start))
    }

    /// The stored form of a page that is in memory.
    pub(crate) fn encode_page(&self, page: PageRef) -> Option<Bytes> {
        let root = (self.index.stored == Some(page)).then(|| encode(&*self.index.root));
        let bytes = root
            .or_else(|| self.streams.encode_page(page))
            .or_else(|| self.gaps.encode_page(page))?;
        (crc32c::crc32c(&bytes) == page.checksum).then(|| bytes.into())
    }

    pub(crate) fn add_gap(&mut self, stream: StreamId, after: Version, trim: Trim) {
        let is_full = self.gaps.len() >= GAPS_MAX;
        let row =
            match self.gaps.iter().rev().take_while(|_| is_full).find(|gap| gap.stream == stream) {
                Some(last) => {
                    GapRow { after: last.after.min(after), trim: last.trim.furthest(trim), ..*last }
                }
                None => {
                    let number = self.gaps.iter().next_back().map_or(0, |last| last.number + 1);
                    GapRow { number, stream, after, trim }
                }
            };
        self.gaps.insert(row);
    }
}

impl<R: Row> Table<R> {
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &R> + Clone {
        self.pages.iter().flat_map(|page| page.rows.iter())
    }

    /// The rows from `key` on.
    pub(crate) fn from(&self, key: u64) -> impl Iterator<Item = &R> {
        let pages = self.pages[self.page_of(key)..].iter();
        pages.flat_map(move |page| &page.rows[page.rows.partition_point(|row| row.key() < key)..])
    }

    pub(crate) fn len(&self) -> usize {
        self.pages.iter().map(|page| page.rows.len()).sum()
    }

    /// Has the next commit store all pages.
    pub(crate) fn mark_changed(&mut self) {
        self.pages.iter_mut().for_each(|page| page.stored = None);
    }

    /// Adds or replaces a row.
    pub(crate) fn insert(&mut self, row: R) {
        let at = self.page_of(row.key());
        let Some(page) = self.pages.get_mut(at) else {
            return self.pages.push(Page { rows: Rc::new(vec![row]), stored: None });
        };
        match page.rows.binary_search_by_key(&row.key(), R::key) {
            Ok(index) if page.rows[index] == row => return,
            Ok(index) => page.change()[index] = row,
            Err(index) => page.change().insert(index, row),
        }
        if page.rows.len() > PAGE_ROWS_MAX {
            let rows = Rc::new(page.change().split_off(PAGE_ROWS_MAX / 2));
            self.pages.insert(at + 1, Page { rows, stored: None });
        }
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&R) -> bool) {
        for page in self.pages.iter_mut().filter(|page| !page.rows.iter().all(&is_kept)) {
            page.change().retain(&is_kept);
        }
        self.pages.retain(|page| !page.rows.is_empty());
    }

    fn encode_page(&self, stored: PageRef) -> Option<Vec<u8>> {
        Some(encode(&*self.pages.iter().find(|page| page.stored == Some(stored))?.rows))
    }

    /// The page that has `key`, or would get it.
    fn page_of(&self, key: u64) -> usize {
        self.pages.partition_point(|page| page.rows[0].key() <= key).saturating_sub(1)
    }
}

impl<R: Row> Page<R> {
    fn change(&mut self) -> &mut Vec<R> {
        self.stored = None;
        Rc::make_mut(&mut self.rows)
    }
}

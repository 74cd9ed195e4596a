//! A manifest with its two tables, in memory. Snapshots share the pages that have not changed.

use std::rc::Rc;

use common::{StreamId, Version};

use crate::format::Codec;
use crate::format::manifest::{Manifest, Name, ObjectRow, PageRef, StreamRow};

/// A page is split when it has more rows.
const PAGE_ROWS_MAX: usize = if cfg!(test) { 4 } else { 2048 };

#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) manifest: Manifest,
    pub(crate) streams: Table<StreamRow>,
    pub(crate) objects: Table<ObjectRow>,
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

impl Row for ObjectRow {
    fn key(&self) -> u64 {
        self.through.0
    }
}

impl Snapshot {
    /// A stream that the archive does not list has had no record.
    pub(crate) fn stream(&self, stream: StreamId) -> StreamRow {
        let row = self.streams.from(stream.0).next().filter(|row| row.stream == stream);
        row.copied().unwrap_or(StreamRow { stream, ..StreamRow::default() })
    }

    /// The objects that may have blocks in `(after, through]`, oldest first.
    pub(crate) fn objects_in(
        &self,
        after: Version,
        through: Version,
    ) -> impl Iterator<Item = &ObjectRow> {
        let later = self.objects.from(after.0.saturating_add(1));
        later.take_while(move |object| object.after < through && after < through)
    }

    /// The pages that the manifest lists.
    pub(crate) fn page_names(&self) -> impl Iterator<Item = Name> {
        self.manifest.stream_pages.iter().chain(&self.manifest.object_pages).map(|page| page.name)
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

    /// The rows through `key`, last first.
    pub(crate) fn down_from(&self, key: u64) -> impl Iterator<Item = &R> {
        let pages = self.pages.iter().take(self.page_of(key) + 1);
        pages
            .flat_map(move |page| &page.rows[..page.rows.partition_point(|row| row.key() <= key)])
            .rev()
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

    pub(crate) fn remove(&mut self, row: &R) {
        let at = self.page_of(row.key());
        self.pages[at].change().retain(|other| other.key() != row.key());
        self.pages.retain(|page| !page.rows.is_empty());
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

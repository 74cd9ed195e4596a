//! The tree of spans. Only its root stays in memory: `read` searches the tree, and `write` changes it.

use std::rc::Rc;

use common::Version;

use crate::format::index::{Child, IndexPage, Link, Span, Summary};
use crate::format::manifest::{Name, PageRef};

/// A page is split when it has more entries.
pub(crate) const PAGE_ENTRIES_MAX: usize = if cfg!(test) { 3 } else { 64 };

#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    pub(crate) root: Rc<IndexPage>,
    /// `None` if the root has changed since it was stored.
    pub(crate) stored: Option<PageRef>,
    /// The objects, and the pages below the root, that changes since the last commit have removed.
    pub(crate) dropped: Vec<Name>,
}

/// Selects the first `count` spans with versions in `(after, through]`.
#[derive(Clone, Copy)]
pub(crate) struct Query {
    pub(crate) after: Version,
    pub(crate) through: Version,
    pub(crate) count: usize,
    pub(crate) is_newest_first: bool,
}

impl Query {
    pub(crate) const fn oldest(count: usize, after: Version, through: Version) -> Self {
        Self { after, through, count, is_newest_first: false }
    }

    pub(crate) const fn newest(count: usize, after: Version, through: Version) -> Self {
        Self { after, through, count, is_newest_first: true }
    }
}

impl Index {
    /// An index of spans that ascend, all in memory.
    pub(crate) fn of(spans: &[Rc<Span>]) -> Self {
        let page = |spans: &[_]| IndexPage { spans: spans.to_vec(), children: Vec::new() };
        let mut pages = Vec::from_iter(spans.chunks(PAGE_ENTRIES_MAX).map(page));
        while pages.len() > 1 {
            pages = pages.chunks(PAGE_ENTRIES_MAX).map(|some| parent_of(some.to_vec())).collect();
        }
        Self { root: Rc::new(pages.pop().unwrap_or_default()), ..Self::default() }
    }

    pub(crate) fn summary(&self) -> Summary {
        self.root.summary().unwrap_or_default()
    }
}

/// The child that has a version, or would get it.
pub(crate) fn child_for(page: &IndexPage, version: Version) -> Option<usize> {
    let last = page.children.len().checked_sub(1)?;
    Some(page.children.partition_point(|child| child.summary.scope.through < version).min(last))
}

/// Leaves out empty pages.
pub(crate) fn parent_of(pages: Vec<IndexPage>) -> IndexPage {
    let child = |page: IndexPage| {
        Some(Rc::new(Child { summary: page.summary()?, page: Link::Changed(Rc::new(page)) }))
    };
    IndexPage { children: pages.into_iter().filter_map(child).collect(), spans: Vec::new() }
}

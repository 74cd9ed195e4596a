//! Searches and changes the tree of spans. Only its root stays in memory, and a search skips every subtree
//! whose summary does not match.

use std::rc::Rc;

use common::Version;

use crate::format::index::{Child, IndexPage, Link, Span, Summary};
use crate::format::manifest::{Name, PageRef};
use crate::write::Writer;
use crate::{Reader, Result};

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

    /// `is_wanted` must accept the summary of every subtree that has a wanted span.
    pub(crate) async fn find(
        &self,
        reader: &Reader,
        query: Query,
        is_wanted: &dyn Fn(&Summary) -> bool,
    ) -> Result<Vec<Rc<Span>>> {
        let matches = |summary: &Summary| {
            summary.scope.overlaps(query.after, query.through) && is_wanted(summary)
        };
        let mut found = Vec::new();
        let mut unvisited = Vec::new();
        let mut page = self.root.clone();
        loop {
            let spans = page.spans.iter().filter(|span| matches(&span.summary)).cloned();
            let room = query.count - found.len();
            if query.is_newest_first {
                found.extend(spans.rev().take(room));
                unvisited.extend(page.children.iter().cloned());
            } else {
                found.extend(spans.take(room));
                unvisited.extend(page.children.iter().rev().cloned());
            }
            let mut rest = core::iter::from_fn(|| unvisited.pop_if(|_| found.len() < query.count));
            let Some(child) = rest.find(|child| matches(&child.summary)) else { return Ok(found) };
            page = reader.index_page(&child).await?;
        }
    }

    /// The first span that ends above `after`.
    pub(crate) async fn next(&self, reader: &Reader, after: Version) -> Result<Option<Rc<Span>>> {
        Ok(self.find(reader, Query::oldest(1, after, Version::MAX), &|_| true).await?.pop())
    }

    /// The stored pages between the root and the span of a version.
    pub(crate) async fn path(&self, reader: &Reader, version: Version) -> Result<Vec<PageRef>> {
        let mut path = Vec::new();
        let mut page = self.root.clone();
        while let Some(at) = child_for(&page, version) {
            if let Link::Stored(stored) = page.children[at].page {
                path.push(stored);
            }
            page = reader.index_page(&page.children[at]).await?;
        }
        Ok(path)
    }

    /// Adds a span above all others.
    pub(crate) async fn push(&mut self, reader: &Reader, span: Span) -> Result<()> {
        let push = |spans: &mut Vec<Rc<Span>>| {
            let end = spans.last().map_or(Version::ZERO, |last| last.through());
            assert!(end <= span.after(), "I21: a span after {} follows {end}", span.after());
            spans.push(Rc::new(span));
        };
        self.change(reader, Version::MAX, push).await
    }

    /// Removes a span, or replaces it with one that overlaps no other.
    pub(crate) async fn replace(
        &mut self,
        reader: &Reader,
        old: &Span,
        new: Option<Span>,
    ) -> Result<()> {
        let kept = Vec::from_iter(new.iter().flat_map(|new| &new.objects).map(|row| row.name));
        let replace = |spans: &mut Vec<Rc<Span>>| {
            let at = spans.iter().position(|span| span.through() == old.through());
            let at = at.expect("the span was found in this index");
            spans.splice(at..=at, new.map(Rc::new));
        };
        self.change(reader, old.through(), replace).await?;
        let own = old.objects.iter().filter(|row| row.origin == 0).map(|row| row.name);
        self.dropped.extend(own.filter(|name| !kept.contains(name)));
        Ok(())
    }

    /// Stores the changed pages below the root, which frees their memory.
    pub(crate) async fn store_children(&mut self, writer: &Writer) -> Result<()> {
        store_children(Rc::make_mut(&mut self.root), writer).await
    }

    async fn change(
        &mut self,
        reader: &Reader,
        version: Version,
        change: impl FnOnce(&mut Vec<Rc<Span>>),
    ) -> Result<()> {
        let mut parents = Vec::new();
        let mut page = IndexPage::clone(&self.root);
        while let Some(at) = child_for(&page, version) {
            let child = Rc::unwrap_or_clone(reader.index_page(&page.children[at]).await?);
            parents.push((core::mem::replace(&mut page, child), at));
        }
        change(&mut page.spans);
        let entries_max = reader.page_entries_max();
        while let Some((mut parent, at)) = parents.pop() {
            if let Link::Stored(stored) = parent.children[at].page {
                self.dropped.extend(stored.names());
            }
            parent.children.splice(at..=at, parent_of(split(page, entries_max)).children);
            page = parent;
        }
        let mut roots = split(page, entries_max);
        self.root = Rc::new(if roots.len() == 1 { roots.remove(0) } else { parent_of(roots) });
        self.stored = None;
        Ok(())
    }
}

async fn store_children(page: &mut IndexPage, writer: &Writer) -> Result<()> {
    for child in &mut page.children {
        let Link::Changed(changed) = &child.page else { continue };
        let mut changed = IndexPage::clone(changed);
        Box::pin(store_children(&mut changed, writer)).await?;
        Rc::make_mut(child).page = Link::Stored(writer.put_page(&changed).await?);
    }
    Ok(())
}

/// The child that has a version, or would get it.
fn child_for(page: &IndexPage, version: Version) -> Option<usize> {
    let last = page.children.len().checked_sub(1)?;
    Some(page.children.partition_point(|child| child.summary.scope.through < version).min(last))
}

/// Pages grow only at their end, so the first part stays full.
fn split(mut page: IndexPage, entries_max: usize) -> Vec<IndexPage> {
    let rest = IndexPage {
        children: page.children.split_off(entries_max.min(page.children.len())),
        spans: page.spans.split_off(entries_max.min(page.spans.len())),
    };
    if rest == IndexPage::default() { vec![page] } else { vec![page, rest] }
}

/// Leaves out empty pages.
fn parent_of(pages: Vec<IndexPage>) -> IndexPage {
    let child = |page: IndexPage| {
        Some(Rc::new(Child { summary: page.summary()?, page: Link::Changed(Rc::new(page)) }))
    };
    IndexPage { children: pages.into_iter().filter_map(child).collect(), spans: Vec::new() }
}

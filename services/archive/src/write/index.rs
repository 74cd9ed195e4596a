//! Changes the index. The changed pages stay in memory until a writer stores them.

use std::rc::Rc;

use common::Version;

use crate::format::index::{IndexPage, Link, Span};
use crate::index::{Index, child_for, parent_of};
use crate::{Reader, Result};

impl Index {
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

/// Pages grow only at their end, so the first part stays full.
fn split(mut page: IndexPage, entries_max: usize) -> Vec<IndexPage> {
    let rest = IndexPage {
        children: page.children.split_off(entries_max.min(page.children.len())),
        spans: page.spans.split_off(entries_max.min(page.spans.len())),
    };
    if rest == IndexPage::default() { vec![page] } else { vec![page, rest] }
}

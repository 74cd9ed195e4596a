//! Searches the index. A search skips every subtree whose summary does not match.

use std::rc::Rc;

use common::Version;

use super::Reader;
use crate::Result;
use crate::format::index::{Link, Span, Summary};
use crate::format::manifest::PageRef;
use crate::index::{Index, Query, child_for};

impl Index {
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
}

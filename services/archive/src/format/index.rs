//! The pages of the index: a tree of spans, in the order of their versions.
//!
//! ```text
//! index page = | list of (Summary, PageRef) | list of span |      one of the lists is empty
//! span       = | u32 level | list of ObjectRow |
//! ```

use std::rc::Rc;

use common::Version;

use super::Codec;
use super::codec::stored;
use super::manifest::{Name, PageRef};
use super::object::{Extent, ObjectRow, Scope, Times};
use super::stream_set::{StreamFilter, StreamSet};

stored! {
    struct IndexPage {
        children: Vec<Rc<Child>>,
        spans: Vec<Rc<Span>>,
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Child {
    pub(crate) summary: Summary,
    pub(crate) page: Link,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Link {
    Stored(PageRef),
    /// Until the next commit.
    Changed(Rc<IndexPage>),
}

/// All blocks of a range of versions. Each stream is in one object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Span {
    /// Derived from the objects.
    pub(crate) summary: Summary,
    /// How often its blocks were merged.
    pub(crate) level: u32,
    pub(crate) objects: Vec<ObjectRow>,
}

stored! {
    /// The totals of some objects.
    struct Summary {
        scope: Scope,
        objects: u64,
        bytes: u64,
        /// The size of those that are still in an origin.
        bytes_to_copy: u64,
    }
}

stored! {
    /// Format 1 has a flat table of these in place of the index.
    struct Format1Row {
        after: Version,
        through: Version,
        name: Name,
        origin: u32,
        level: u32,
        head: Extent,
        times: Times,
        filter: StreamFilter,
    }
}

impl IndexPage {
    /// `None` if it is empty.
    pub(crate) fn summary(&self) -> Option<Summary> {
        let children = self.children.iter().map(|child| &child.summary);
        Summary::total(children.chain(self.spans.iter().map(|span| &span.summary)))
    }
}

impl Span {
    /// `None` without an object.
    pub(crate) fn new(level: u32, objects: Vec<ObjectRow>) -> Option<Self> {
        let summaries = Vec::from_iter(objects.iter().map(ObjectRow::summary));
        Some(Self { summary: Summary::total(summaries.iter())?, level, objects })
    }

    pub(crate) const fn after(&self) -> Version {
        self.summary.scope.after
    }

    pub(crate) const fn through(&self) -> Version {
        self.summary.scope.through
    }
}

impl Summary {
    fn total<'a>(mut parts: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let mut total = parts.next()?.clone();
        for part in parts {
            total.scope.after = total.scope.after.min(part.scope.after);
            total.scope.through = total.scope.through.max(part.scope.through);
            total.scope.times = total.scope.times.union(part.scope.times);
            total.scope.streams.add_all(&part.scope.streams);
            total.objects += part.objects;
            total.bytes += part.bytes;
            total.bytes_to_copy += part.bytes_to_copy;
        }
        Some(total)
    }
}

impl ObjectRow {
    pub(crate) fn summary(&self) -> Summary {
        let bytes_to_copy = if self.origin > 0 { self.bytes() } else { 0 };
        Summary { scope: self.scope.clone(), objects: 1, bytes: self.bytes(), bytes_to_copy }
    }
}

impl From<Format1Row> for Span {
    fn from(row: Format1Row) -> Self {
        let Format1Row { after, through, name, origin, level, head, times, filter } = row;
        let streams = StreamSet { filter, ..StreamSet::default() };
        let object =
            ObjectRow { scope: Scope { after, through, times, streams }, name, origin, head };
        Self { summary: object.summary(), level, objects: vec![object] }
    }
}

impl Codec for Rc<Child> {
    fn put(&self, out: &mut Vec<u8>) {
        let Link::Stored(page) = &self.page else {
            panic!("I22: a page is stored before its parent")
        };
        self.summary.put(out);
        page.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let summary = Summary::take(input)?;
        Some(Self::new(Child { summary, page: Link::Stored(PageRef::take(input)?) }))
    }
}

impl Codec for Rc<Span> {
    fn put(&self, out: &mut Vec<u8>) {
        self.level.put(out);
        self.objects.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Span::new(u32::take(input)?, Vec::take(input)?).map(Self::new)
    }
}

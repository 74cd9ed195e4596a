//! Holds a table's consumers before a truncate until its rows have tombstones (I43).

use core::cell::RefCell;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use client::internal::{Served, write_tombstones};
use client::snapshot::{Compaction, Snapshot};
use common::{Code, Knobs, Offset, StreamId, Version};

use super::{Range, Ranges};
use crate::state::Store;

/// Each attempt reads the whole table.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// They share the memory of one compaction.
const WRITERS_MAX: usize = 4;

pub(crate) struct Truncates {
    store: Rc<Store>,
    ranges: Rc<Ranges>,
    settings: Compaction,
    /// The truncates below the offset have their tombstones through the version.
    written: RefCell<BTreeMap<StreamId, (Offset, Version)>>,
    writing: RefCell<BTreeSet<StreamId>>,
    /// Those whose last attempt has just failed. They leave their turn to the others.
    delayed: RefCell<BTreeSet<StreamId>>,
}

impl Truncates {
    pub(crate) fn new(store: Rc<Store>, ranges: Rc<Ranges>, knobs: &Knobs) -> Rc<Self> {
        let mut settings = Compaction::within(knobs);
        settings.key_bytes_max /= WRITERS_MAX;
        let (written, writing, delayed) = Default::default();
        Rc::new(Self { store, ranges, settings, written, writing, delayed })
    }

    /// Whether the range has the tombstones of the truncate at `offset`. If they may be missing, it starts to
    /// write them.
    pub(super) fn has_tombstones(self: &Rc<Self>, range: &Range, offset: Offset) -> bool {
        let table = range.state.stream;
        // A compaction has written them before its snapshot.
        if offset < range.state.first_offset || offset == Offset::ZERO {
            return true;
        }
        if let Some((_, version)) = self.written.borrow().get(&table).filter(|of| offset < of.0) {
            return range.version >= *version;
        }
        let has_turn =
            self.writing.borrow().len() < WRITERS_MAX && !self.delayed.borrow().contains(&table);
        if has_turn && self.writing.borrow_mut().insert(table) {
            self.store.runtime.spawn(Box::pin(self.clone().write(range.clone(), offset)));
        }
        false
    }

    pub(crate) fn forget_deleted(&self) {
        self.written.borrow_mut().retain(|table, _| self.store.state().catalog.contains(*table));
    }

    /// A fetch that has waited may have found the truncate beyond its range.
    async fn write(self: Rc<Self>, range: Range, truncate: Offset) {
        let (table, end) = (range.state.stream, range.end.max(truncate.plus(1)));
        let mut empty = Snapshot::default();
        empty.stream = table;
        let served = Served {
            snapshot: range.snapshot.as_deref().unwrap_or(&empty),
            after: range.state.trimmed_through,
            offsets: range.state.first_offset..end,
        };
        let outcome = write_tombstones(&self.store.session, &served, &self.settings).await;
        self.writing.borrow_mut().remove(&table);
        match outcome {
            Ok(version) => drop(self.written.borrow_mut().insert(table, (end, version))),
            // The next fetch has the newer snapshot.
            Err(error) if error.code() == Code::Trimmed => self.ranges.forget(table),
            Err(error) => {
                tracing::warn!(code = "kafka_tombstones_delayed", %table, "{error}");
                self.delayed.borrow_mut().insert(table);
                self.store.runtime.sleep(RETRY_DELAY).await;
                self.delayed.borrow_mut().remove(&table);
            }
        }
    }
}

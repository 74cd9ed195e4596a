//! Ends a running merge early. Otherwise a shutdown, a truncate or a drop would wait for it, and the reads of
//! all other tables with them. The tree deletes the merge's files when it is opened again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

/// The tree asks it about each value that a merge keeps.
#[derive(Clone, Default)]
pub(crate) struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    pub(crate) fn cancel(&self) {
        self.0.store(true, Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl Factory for Cancellation {
    fn name(&self) -> &'static str {
        "cancellation"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}

impl CompactionFilter for Cancellation {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        match self.is_cancelled() {
            true => Err(io::Error::other("the merge was cancelled").into()),
            false => Ok(Verdict::Keep),
        }
    }
}

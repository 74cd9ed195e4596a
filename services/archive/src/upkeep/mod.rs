//! The archiver's work that commits nothing, and so can run beside the capture: deletions and the scrub.

mod collect;
mod scrub;

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::rc::Rc;

use self::collect::Collector;
use self::scrub::Scrub;
use crate::format::manifest::UpkeepPosition;
use crate::read::Depth;
use crate::write::Context;
use crate::{ErrorKind, Result};

/// Deletes and checks objects while its archiver has a term.
pub struct Upkeep {
    cx: Context,
    state: Rc<UpkeepState>,
    collector: Collector,
    directories: Scrub,
    blocks: Scrub,
}

/// Shared with the archiver, whose manifests record the position.
#[derive(Default)]
pub(crate) struct UpkeepState {
    pub(crate) term: Cell<Option<u64>>,
    pub(crate) position: Cell<UpkeepPosition>,
    pub(crate) holds: RefCell<Vec<String>>,
}

impl Upkeep {
    pub(crate) fn new(cx: Context, state: Rc<UpkeepState>) -> Self {
        Self {
            cx,
            state,
            collector: Collector::default(),
            directories: Scrub::new(Depth::Directory),
            blocks: Scrub::new(Depth::Blocks),
        }
    }

    /// Does a bounded amount of work, and returns how long to pause.
    pub async fn step(&mut self) -> Result<Duration> {
        let Self { cx, state, .. } = self;
        let idle = cx.settings.poll_interval();
        let Some(term) = state.term.get() else { return Ok(idle) };
        let mut position = state.position.get();
        let pauses = [
            self.collector.step(cx, &mut position.collected, &state.holds).await,
            self.directories.step(cx, &mut position.directories_after).await,
            self.blocks.step(cx, &mut position.blocks_after).await,
        ];
        if state.term.get() == Some(term) {
            state.position.set(position);
        }
        match pauses.into_iter().try_fold(idle, |least, pause| pause.map(|pause| pause.min(least)))
        {
            // A later term may have deleted it.
            Err(error)
                if error.kind == ErrorKind::Missing
                    && cx.reader.refresh_snapshot().await?.manifest.term != term =>
            {
                Ok(idle)
            }
            pause => pause,
        }
    }
}

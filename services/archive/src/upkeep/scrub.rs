//! Reads the archive in the background at a bounded rate, to find lost objects before a client needs them.

use core::time::Duration;

use common::Version;

use crate::Result;
use crate::format::manifest::PageRef;
use crate::read::Depth;
use crate::write::Context;

/// The spans whose directories are read in each `PERIOD`, and those whose blocks are.
const DIRECTORIES_MAX: u32 = 1024;
const BLOCKS_MAX: u32 = 16;
/// A shorter grace period takes its place, down to a second. At most one pass begins in that time.
const PERIOD: Duration = Duration::from_hours(1);

pub(super) struct Scrub {
    depth: Depth,
    next_step_at: Duration,
    next_pass_at: Duration,
    /// The index pages above the last span, which are checked.
    path: Vec<PageRef>,
}

impl Scrub {
    pub(super) const fn new(depth: Depth) -> Self {
        Self { depth, next_step_at: Duration::ZERO, next_pass_at: Duration::ZERO, path: Vec::new() }
    }

    /// Checks the span above `position` if it is time, and returns how long to pause.
    pub(super) async fn step(&mut self, cx: &Context, position: &mut Version) -> Result<Duration> {
        let now = cx.runtime.now();
        if now < self.next_step_at {
            return Ok(self.next_step_at - now);
        }
        let period = cx.settings.purge_interval.clamp(Duration::from_secs(1), PERIOD);
        let is_deep = self.depth == Depth::Blocks;
        self.next_step_at = now + period / if is_deep { BLOCKS_MAX } else { DIRECTORIES_MAX };
        let snapshot = cx.reader.snapshot();
        let mut pages = Vec::new();
        if let Some(checked) = cx.reader.check_next(*position, self.depth).await? {
            *position = checked.through;
            let path = snapshot.index.path(&cx.reader, checked.through).await?;
            pages.extend(path.iter().filter(|page| !self.path.contains(page)));
            self.path = path;
        } else {
            *position = Version::ZERO;
            self.next_step_at = self.next_step_at.max(self.next_pass_at);
            self.next_pass_at = self.next_step_at + period;
            self.path.clear();
            pages.extend(snapshot.manifest.pages());
        }
        for page in pages.into_iter().filter(|_| !is_deep) {
            cx.reader.repair_page(&snapshot, page).await?;
        }
        Ok(self.next_step_at.saturating_sub(cx.runtime.now()))
    }
}

//! The node under the soak: killed and stopped by turns, its memory and its disk watched.
//!
//! ```text
//!  serving --SIGKILL--> serving --SIGTERM--> serving --SIGKILL--> ..
//!     '-- every 2 s: resident memory, with the life's age; now and then: bytes on disk
//! ```

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cli_support::child::ChildNode;

use super::memory::{Memory, Sample};

/// Between two samples of memory.
const SAMPLE_EVERY: Duration = Duration::from_secs(2);
/// Samples of memory for each look at the disk.
const DISK_EVERY: u64 = 5;

/// What has been done to the node, and what it used.
#[derive(Default)]
pub(super) struct Watch {
    pub(super) killed: u64,
    pub(super) stopped: u64,
    /// From the signal until it served again.
    pub(super) took: Vec<Duration>,
    pub(super) memory: Memory,
    /// By the system's count for the process, of lives that have ended.
    pub(super) bytes_written: u64,
    pub(super) disk_bytes: u64,
    pub(super) disk_bytes_max: u64,
}

/// The process that runs now, and since when; none between two lives.
pub(super) type Life = Rc<Cell<Option<(u32, Instant)>>>;

/// The node, its directory and what is known of it.
pub(super) struct Soaked {
    pub(super) child: Option<ChildNode>,
    pub(super) life: Life,
    pub(super) watch: Rc<RefCell<Watch>>,
}

impl Soaked {
    pub(super) fn start(directory: &Path, knobs: &[String]) -> Result<Self> {
        let knobs = knobs.iter().flat_map(|knob| ["--knob".to_owned(), knob.clone()]).collect();
        let child = ChildNode::start_with(directory, knobs)?;
        let life = Rc::new(Cell::new(Some((child.id(), Instant::now()))));
        Ok(Self { child: Some(child), life, watch: Rc::default() })
    }

    /// Ends this life, by turns hard and in good order, and begins the next.
    pub(super) async fn restart(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the node is not running")?;
        self.life.set(None);
        let is_kill = {
            let mut watch = self.watch.borrow_mut();
            watch.bytes_written += bytes_written(child.id()).unwrap_or(0);
            watch.killed <= watch.stopped
        };
        let began = Instant::now();
        // Meanwhile everybody who waits for the node waits in this thread.
        let restarted = tokio::task::spawn_blocking(move || {
            match is_kill {
                true => child.kill_and_restart(),
                false => child.stop_and_restart(),
            }
            .map(|()| child)
        });
        let child = restarted.await.context("restarting the node")??;
        self.life.set(Some((child.id(), Instant::now())));
        self.child = Some(child);
        let mut watch = self.watch.borrow_mut();
        watch.took.push(began.elapsed());
        let count = if is_kill { &mut watch.killed } else { &mut watch.stopped };
        *count += 1;
        Ok(())
    }

    /// Ends the node for good, in good order.
    pub(super) fn stop(mut self) -> Result<()> {
        let child = self.child.take().context("the node is not running")?;
        self.watch.borrow_mut().bytes_written += bytes_written(child.id()).unwrap_or(0);
        self.life.set(None);
        child.stop()
    }
}

/// Samples for ever.
pub(super) async fn sample(directory: PathBuf, life: Life, watch: Rc<RefCell<Watch>>) {
    let began = Instant::now();
    let mut ticks = tokio::time::interval(SAMPLE_EVERY);
    for number in 0_u64.. {
        ticks.tick().await;
        let mut watch = watch.borrow_mut();
        if let Some((pid, since)) = life.get()
            && let Some(rss_bytes) = rss_bytes(pid)
        {
            watch.memory.add(Sample { at: began.elapsed(), age: since.elapsed(), rss_bytes });
        }
        if number.is_multiple_of(DISK_EVERY) {
            watch.disk_bytes = disk_bytes(&directory);
            watch.disk_bytes_max = watch.disk_bytes_max.max(watch.disk_bytes);
        }
    }
}

fn rss_bytes(pid: u32) -> Option<u64> {
    let pages = std::fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    let pages: u64 = pages.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// What this process has sent to disks.
fn bytes_written(pid: u32) -> Option<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let written = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "))?;
    written.trim().parse().ok()
}

/// What a directory takes, the directories in it included.
fn disk_bytes(directory: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        // It has gone since it was listed.
        Err(_) => 0,
    });
    sizes.sum()
}

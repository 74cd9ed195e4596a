//! A node's stderr. A thread of its own writes the lines, so a reader that hangs costs lines, not commits.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Lines that wait to be written; further ones are dropped and counted.
const LINES_MAX: usize = 16_384;
/// How long [`flush`] waits for the reader.
const FLUSH_DEADLINE: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<SyncSender<Vec<u8>>> = OnceLock::new();
static UNWRITTEN: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Writes to stderr: through the queue once it is started, and directly otherwise. One write is one line.
pub struct Stderr;

/// Starts the queue. If the thread cannot start, lines are still written directly.
pub fn start_queue() {
    let (sender, lines) = sync_channel(LINES_MAX);
    let thread = std::thread::Builder::new().name("stderr".to_owned());
    if thread.spawn(move || write_lines(&lines)).is_ok() {
        QUEUE.get_or_init(|| sender);
    }
}

/// Waits until the queued lines are written, or the reader has been too slow.
pub fn flush() {
    let began = Instant::now();
    while UNWRITTEN.load(Ordering::Acquire) > 0 && began.elapsed() < FLUSH_DEADLINE {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Lines dropped since the process started.
pub(crate) fn dropped_count() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(queue) = QUEUE.get() else {
            return io::stderr().write_all(line).map(|()| line.len());
        };
        UNWRITTEN.fetch_add(1, Ordering::AcqRel);
        if queue.try_send(line.to_vec()).is_err() {
            UNWRITTEN.fetch_sub(1, Ordering::AcqRel);
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(lines: &Receiver<Vec<u8>>) {
    let mut reported_count = 0;
    for line in lines {
        // A reader that is gone cannot be told.
        let _ = io::stderr().write_all(&line);
        let is_drained = UNWRITTEN.fetch_sub(1, Ordering::AcqRel) == 1;
        if is_drained && dropped_count() > reported_count {
            let count = dropped_count() - reported_count;
            reported_count += count;
            tracing::warn!(
                code = "log_lines_dropped",
                "{count} lines were dropped while stderr was blocked"
            );
        }
    }
}

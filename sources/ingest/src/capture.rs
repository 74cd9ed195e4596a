//! Ingests a wal2json capture from files or a pipe.
//!
//! A thread reads, parses and skips, so a quiet pipe or a long skip never blocks the client's runtime.

use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use client::async_client::Client;
use common::{Code, Knobs, Refusal};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::change::{RowChange, UpstreamTransaction};
use crate::follow::Follow;
use crate::lines::Lines;
use crate::lsn::Lsn;
use crate::position::Position;
use crate::resume::{Decision, Resume};
use crate::wal2json::{Assembler, Boundary, next_boundary};
use crate::writer::Writer;
use crate::{Source, input};

/// The file name that stands for standard input.
pub const STDIN: &str = "-";
/// Transactions queued between the reader and the writer.
const QUEUE_MAX: usize = 256;
/// Their size in memory. A larger transaction is queued alone.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// The input to ingest.
#[derive(Clone, Debug)]
pub struct Capture {
    files: Vec<PathBuf>,
    follows: bool,
    keeps_dotted_names: bool,
    allows_overlap: bool,
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The source's ordinal at the start.
    pub resumed_at: u64,
    /// The source's ordinal at the end.
    pub position: u64,
    /// Transactions of the input that were already in the log.
    pub skipped: u64,
}

/// Ingests a capture until it ends or `stop` completes. Calls `acknowledged` with each commit's latency.
///
/// # Errors
/// When the input is invalid or does not belong to the source, another ingester takes over, or the cluster
/// stays unavailable. The transactions before an invalid one are committed.
pub async fn ingest(
    client: &Client,
    source: &Source,
    capture: Capture,
    stop: impl Future<Output = ()>,
    acknowledged: impl FnMut(Duration),
) -> Result<Report> {
    let mut writer =
        Writer::claim(client, source, capture.keeps_dotted_names, acknowledged).await?;
    let earlier_gaps = writer.load_history(capture.allows_overlap).await?;
    let resumed_at = writer.stored().ordinal;
    let (queue, mut queued) = mpsc::channel(QUEUE_MAX);
    let skipped = Arc::new(AtomicU64::new(0));
    let row_bytes_max = Knobs::default().transaction_bytes_max as usize;
    let reader = Reader {
        assembler: Assembler::new(writer.stored().lsn, row_bytes_max),
        resume: Resume::new(writer.stored().clone(), earlier_gaps),
        is_unverified: Arc::default(),
        queue,
        queue_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
        runtime: Handle::current(),
        skipped: Arc::clone(&skipped),
    };
    let thread = std::thread::Builder::new().name("ingest-reader".to_owned());
    let thread = thread.spawn(move || reader.run(&capture)).context("cannot start the reader")?;
    let mut stop = pin!(stop);
    let outcome = loop {
        let next = async {
            tokio::select! {
                biased;
                () = &mut stop => None,
                received = queued.recv() => Some(received),
            }
        };
        match writer.drive_until(next).await? {
            Some(Some((transaction, position, _permit))) => {
                writer.write(transaction, position).await?
            }
            Some(None) => {
                break thread.join().unwrap_or_else(|_| Err(anyhow!("the reader panicked")));
            }
            // The reader may be blocked on a pipe. It ends when it finds the queue closed.
            None => break Ok(()),
        }
    };
    writer.flush().await?;
    outcome?;
    Ok(Report {
        resumed_at,
        position: writer.stored().ordinal,
        skipped: skipped.load(Ordering::Relaxed),
    })
}

impl Capture {
    /// These files, oldest first. Each is plain or zstd, and may be a pipe or [`STDIN`].
    #[must_use]
    pub const fn new(files: Vec<PathBuf>) -> Self {
        Self { files, follows: false, keeps_dotted_names: false, allows_overlap: false }
    }

    /// Whether to wait for more data at the end of the last file, and to reopen it after a rotation.
    #[must_use]
    pub const fn follow(mut self, follows: bool) -> Self {
        self.follows = follows;
        self
    }

    /// Whether a new source names streams `SCHEMA.TABLE` even if the schema has a dot. It remembers this.
    #[must_use]
    pub const fn keep_dotted_names(mut self, keeps: bool) -> Self {
        self.keeps_dotted_names = keeps;
        self
    }

    /// Whether the source may store changes that its streams already have.
    #[must_use]
    pub const fn allow_overlap(mut self, allows: bool) -> Self {
        self.allows_overlap = allows;
        self
    }

    /// Refuses files in the wrong order up front: once a newer file is ingested, an older one is skipped.
    fn check_order(&self, stored: Option<Lsn>) -> Result<()> {
        let files = self.files.iter().filter(|path| self.files.len() > 1 && is_regular(path));
        let mut starts = Vec::new();
        for path in files.clone() {
            starts.extend(next_boundary(&mut open(path)?).and_then(|Boundary(lsn)| lsn));
        }
        if starts.is_sorted() {
            return Ok(());
        }
        // A restarted `pg_recvlogical` goes back, but only to transactions that it has written before.
        let mut earlier: Vec<(&Path, Lsn, Lsn)> = Vec::new();
        for path in files {
            let mut lines = open(path)?;
            let mut range = None;
            while let Some(Boundary(lsn)) = next_boundary(&mut lines) {
                let Some(lsn) = lsn else { continue };
                let is_repeat = Some(lsn) <= stored
                    || earlier.iter().any(|&(_, first, last)| (first..=last).contains(&lsn));
                let newer = earlier.iter().find(|(_, first, _)| !is_repeat && lsn < *first);
                if let Some((other, first, _)) = newer {
                    let other = other.display();
                    let detail = format!(
                        "LSN {lsn} belongs before {other} (LSN {first}); pass files oldest first"
                    );
                    return Err(Refusal::new(Code::Malformed, detail)).context(lines.to_string());
                }
                let (first, last) = range.unwrap_or((lsn, lsn));
                range = Some((first.min(lsn), last.max(lsn)));
            }
            earlier.extend(range.map(|(first, last)| (path.as_path(), first, last)));
        }
        Ok(())
    }
}

/// The state of the reader thread.
struct Reader {
    assembler: Assembler,
    resume: Resume,
    /// [`Resume::is_unverified`], shared with the followed file.
    is_unverified: Arc<AtomicBool>,
    queue: mpsc::Sender<(UpstreamTransaction, Position, OwnedSemaphorePermit)>,
    queue_bytes: Arc<Semaphore>,
    runtime: Handle,
    skipped: Arc<AtomicU64>,
}

impl Reader {
    fn run(mut self, capture: &Capture) -> Result<()> {
        capture.check_order(self.resume.lsn())?;
        let Some((last, earlier)) = capture.files.split_last() else { return Ok(()) };
        for path in earlier {
            self.read(&mut open(path)?)?;
        }
        if capture.follows && is_regular(last) {
            return self.follow(last);
        }
        let mut lines = open(last)?;
        self.read(&mut lines)?;
        self.assembler.finish()?;
        self.resume.finish().context(lines.to_string())
    }

    fn follow(&mut self, path: &Path) -> Result<()> {
        let name = || path.display().to_string();
        loop {
            let queue = self.queue.clone();
            let file =
                Follow::open(path, Arc::clone(&self.is_unverified), move || queue.is_closed())
                    .with_context(name)?;
            let mut lines = Lines::new(input::from_reader(file).with_context(name)?, Some(name()));
            self.read(&mut lines)?;
            self.resume.finish().context(lines.to_string())?;
        }
    }

    fn read(&mut self, lines: &mut Lines<impl BufRead>) -> Result<()> {
        self.resume.next_file();
        while let Some(mut transaction) = self.assembler.next_transaction(lines)? {
            ensure!(!self.queue.is_closed(), "ingestion has stopped");
            let decision =
                self.resume.decide(&transaction).with_context(|| transaction.origin.clone())?;
            self.is_unverified.store(self.resume.is_unverified(), Ordering::Relaxed);
            if !matches!(decision, Decision::Commit(_)) && !transaction.changes.is_empty() {
                self.skipped.fetch_add(1, Ordering::Relaxed);
                transaction.changes.clear();
            }
            if let Decision::Commit(position) | Decision::Upgrade(position) = decision {
                self.send(transaction, position)?;
            }
        }
        Ok(())
    }

    fn send(&self, transaction: UpstreamTransaction, position: Position) -> Result<()> {
        let bytes: usize = transaction.changes.iter().map(RowChange::memory_bytes).sum();
        let permit =
            Arc::clone(&self.queue_bytes).acquire_many_owned(bytes.min(QUEUE_BYTES_MAX) as u32);
        let permit = self.runtime.block_on(permit)?;
        Ok(self.queue.blocking_send((transaction, position, permit))?)
    }
}

fn open(path: &Path) -> Result<Lines<Box<dyn BufRead>>> {
    if path == Path::new(STDIN) {
        let reader = input::from_reader(std::io::stdin()).context("stdin")?;
        return Ok(Lines::new(reader, Some("stdin".to_owned())));
    }
    Ok(Lines::new(input::open(path)?, Some(path.display().to_string())))
}

fn is_regular(path: &Path) -> bool {
    path != Path::new(STDIN) && path.is_file()
}

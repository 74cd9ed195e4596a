//! Reads the lines of `append` and `txn` in bounded memory.
//!
//! A thread does the reading, so that a quiet pipe does not stall the client's connections.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use common::{Code, Knobs, Refusal};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Maximum number of [`Line`]s that exist at once.
const WINDOW_LINES_MAX: usize = 256;
/// Maximum total size of those lines. A longer line takes the whole window.
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// A line's buffer grows by at least this much.
const GROWTH_BYTES_MIN: usize = 256;
/// Memory needed to decode a line, as a multiple of its length.
const DECODING_COPIES_MAX: usize = 3;
/// Maximum input quoted in an error.
const EXCERPT_CHARS_MAX: usize = 300;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The lines of a file or of stdin.
pub(super) struct Lines {
    name: String,
    receiver: mpsc::Receiver<Result<Line>>,
}

/// A line without its LF or CRLF. Dropping it lets the reader continue.
pub(super) struct Line {
    pub(super) number: u64,
    pub(super) bytes: Bytes,
    _window: OwnedSemaphorePermit,
}

impl Lines {
    /// Starts reading. The format takes up to `expansion` bytes of input per byte of a transaction.
    pub(super) fn open(path: Option<&Path>, expansion: usize) -> Result<Self> {
        let name = path.map_or_else(|| "stdin".to_owned(), |path| path.display().to_string());
        let input: Box<dyn Read + Send> = match path {
            Some(path) => Box::new(File::open(path).with_context(|| name.clone())?),
            None => Box::new(io::stdin()),
        };
        let (sender, receiver) = mpsc::channel(WINDOW_LINES_MAX);
        let runtime = Handle::current();
        std::thread::Builder::new().name("input".to_owned()).spawn(move || {
            if let Err(error) = forward(BufReader::new(input), expansion, &runtime, &sender) {
                // The command may have ended already.
                let _ = sender.blocking_send(Err(error));
            }
        })?;
        Ok(Self { name, receiver })
    }

    /// The next line, or `None` at the end. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Line>> {
        self.receiver.recv().await.transpose().with_context(|| self.name.clone())
    }

    /// The prefix of an error about a line.
    pub(super) fn locate(&self, number: u64) -> String {
        format!("{}: line {number}", self.name)
    }
}

/// Refuses input that cannot be parsed.
pub(super) fn malformed(cause: anyhow::Error) -> Refusal {
    Refusal::new(Code::Malformed, excerpt(&format!("{cause:#}")))
}

/// Refuses an oversized transaction before it is copied into a request.
pub(super) fn check_size(bytes: usize) -> Result<(), Refusal> {
    let max = Knobs::default().transaction_bytes_max;
    if bytes as u64 <= max {
        return Ok(());
    }
    let detail =
        format!("the transaction has at least {bytes} bytes; transaction_bytes_max is {max}");
    Err(Refusal::new(Code::TransactionTooLarge, detail))
}

/// Shortens input for an error message.
pub(super) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

fn forward(
    mut input: impl BufRead,
    expansion: usize,
    runtime: &Handle,
    sender: &mpsc::Sender<Result<Line>>,
) -> Result<()> {
    let window = Arc::new(Semaphore::new(WINDOW_BYTES_MAX));
    for number in 1.. {
        let mut raw = read_line(&mut input, expansion).with_context(|| format!("line {number}"))?;
        if number == 1 {
            raw = strip_byte_order_mark(raw).context("line 1")?;
        }
        if raw.is_empty() {
            break;
        }
        let content = raw.strip_suffix(b"\r\n").or(raw.strip_suffix(b"\n")).unwrap_or(&raw);
        let bytes = raw.slice_ref(content);
        let cost = bytes.len().clamp(WINDOW_BYTES_MAX / WINDOW_LINES_MAX, WINDOW_BYTES_MAX);
        let permit = runtime.block_on(window.clone().acquire_many_owned(cost.try_into()?))?;
        sender.blocking_send(Ok(Line { number, bytes, _window: permit }))?;
    }
    Ok(())
}

/// Reads through the next LF. The buffer grows fallibly: a memory limit causes a refusal, not an abort.
fn read_line(input: &mut impl BufRead, expansion: usize) -> Result<Bytes> {
    let max = usize::try_from(Knobs::default().transaction_bytes_max)?;
    let limit = max * expansion;
    let mut line = Vec::new();
    let exceeded = loop {
        let room = line.len().max(GROWTH_BYTES_MIN).min(limit + 1 - line.len());
        if room == 0 {
            break format!("the limit of {limit} bytes");
        }
        if line.try_reserve_exact(room).is_err() {
            break format!("the available memory at {} bytes", line.len());
        }
        let read = input.by_ref().take(room as u64).read_until(b'\n', &mut line)?;
        if read < room || line.ends_with(b"\n") {
            line.shrink_to_fit();
            // Only decoding tells whether such a line fits, and its allocations cannot fail gracefully.
            if line.len() > max && !can_allocate(DECODING_COPIES_MAX * line.len()) {
                break format!("the available memory at {} bytes", line.len());
            }
            return Ok(line.into());
        }
    };
    let detail = format!("the line exceeds {exceeded}; transaction_bytes_max is {max}");
    Err(Refusal::new(Code::TransactionTooLarge, detail).into())
}

fn can_allocate(bytes: usize) -> bool {
    let mut probe = Vec::<u8>::new();
    probe.try_reserve_exact(bytes).is_ok() && std::hint::black_box(probe).capacity() >= bytes
}

fn strip_byte_order_mark(line: Bytes) -> Result<Bytes, Refusal> {
    if matches!(line[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 0, 0xfe, 0xff, ..]) {
        let detail =
            "the input starts with a UTF-16 or UTF-32 byte order mark; convert it to UTF-8";
        return Err(Refusal::new(Code::Malformed, detail));
    }
    Ok(line.slice_ref(line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&line)))
}

//! The consumer that is far behind, on a thread of its own that runs when no other wants the core: such
//! consumers live elsewhere, and what this one takes of the machine must not be taken for what the node does.
//!
//! ```text
//!  thread: connect --> pull after `start` .. through `until` --.   counts bytes
//!                        ^------------ again ------------------'   until it is stopped
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};
use cli_support::connect::{ConnectArgs, block_on};
use client::async_client::Client;
use common::{StreamId, Version};
use thread_priority::ThreadPriority;
use thread_priority::unix::{
    NormalThreadSchedulePolicy, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id,
};

/// How often it looks whether it is to stop while it waits for an answer.
const LOOK: Duration = Duration::from_millis(50);

/// What there is to catch up with.
#[derive(Clone)]
pub(super) struct Backlog {
    pub(super) streams: Vec<StreamId>,
    /// Exclusive.
    pub(super) start: Version,
    /// Inclusive.
    pub(super) until: Version,
}

#[derive(Default)]
struct Shared {
    bytes: AtomicU64,
    passes: AtomicU64,
    is_over: AtomicBool,
}

/// A consumer that reads the backlog from its beginning, again and again.
pub(super) struct Lagging {
    shared: Arc<Shared>,
    thread: JoinHandle<Result<()>>,
}

impl Lagging {
    pub(super) fn start(connect: ConnectArgs, backlog: Backlog) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let own = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("lagging".to_owned()).spawn(move || {
            give_way()?;
            block_on(async {
                let client = connect.open().await?;
                while !own.is_over.load(Ordering::Relaxed) {
                    read(&client, &backlog, &own).await?;
                }
                client.close().await;
                Ok(())
            })
        })?;
        Ok(Self { shared, thread })
    }

    /// Bytes of records that it has got so far.
    pub(super) fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// How often it has read the backlog to its end.
    pub(super) fn passes(&self) -> u64 {
        self.shared.passes.load(Ordering::Relaxed)
    }

    /// Lets it end.
    pub(super) fn stop(self) -> Result<()> {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the lagging consumer has panicked"))?
    }
}

/// Lets this thread run only while a core has nothing else to do. The lowest `nice` is not enough: a thread
/// that wakes may have to wait until the one before it has used up its slice, some milliseconds.
fn give_way() -> Result<()> {
    let policy = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
    set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Min, policy)
        .map_err(|error| anyhow!("cannot lower the lagging consumer's priority: {error:?}"))
}

/// Reads the backlog once, or until told to stop.
async fn read(client: &Client, backlog: &Backlog, shared: &Shared) -> Result<()> {
    let mut pull = client.pull(backlog.streams.iter().copied(), backlog.start).await?;
    let mut through = backlog.start;
    while through < backlog.until {
        if shared.is_over.load(Ordering::Relaxed) {
            return Ok(());
        }
        let answer = tokio::time::timeout(LOOK, pull.next_until(backlog.until)).await;
        // An answer that is late is waited for further.
        let Ok(pulled) = answer else { continue };
        let pulled = pulled?;
        let sections = pulled.batches.iter().flat_map(|batch| &batch.blocks);
        let sections = sections.flat_map(|block| block.sections());
        let bytes: u64 = sections.map(|(_, section)| section.records.len() as u64).sum();
        shared.bytes.fetch_add(bytes, Ordering::Relaxed);
        through = pulled.through;
    }
    shared.passes.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

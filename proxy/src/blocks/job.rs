//! Lets another thread copy and compress the blocks of a large batch.
//!
//! ```text
//!  decided batch --take_block_job--> BlockJob::run, on any thread --finish_block_job--> push, in order
//! ```
//!
//! A small batch is built at its push, because a job adds two wake-ups to a commit.

use common::{Cx, Epoch, Knobs};

use super::{Built, Layout};
use crate::Proxy;
use crate::batch::{Batch, Phase};

/// The blocks of one batch, to be built.
#[derive(Debug)]
#[must_use = "its batch waits for it"]
pub struct BlockJob {
    batch: BatchId,
    layout: Layout,
}

/// The result of a [`BlockJob`].
#[derive(Debug)]
#[must_use = "its batch waits for it"]
pub struct BuiltBlocks {
    batch: BatchId,
    blocks: Built,
}

/// Names a batch among all of a process.
#[derive(Clone, Copy, Debug)]
pub struct BatchId {
    /// Of its proxy.
    pub epoch: Epoch,
    /// The index of its proxy.
    pub proxy: u8,
    number: u64,
}

/// The blocks of a batch that is not pushed yet.
#[derive(Clone, Debug, Default)]
pub(crate) enum Blocks {
    #[default]
    Unbuilt,
    Building,
    Built(Built),
}

impl Proxy {
    /// Batches whose requests have `bytes_min` then wait for [`Self::take_block_job`].
    #[doc(hidden)]
    pub const fn set_block_job_bytes_min(&mut self, bytes_min: Option<u64>) {
        self.block_job_bytes_min = bytes_min;
    }

    #[doc(hidden)]
    pub fn take_block_job(&mut self, knobs: &Knobs) -> Option<BlockJob> {
        let place = self.batches.iter().position(|batch| self.needs_block_job(batch))?;
        let batch = &mut self.batches[place];
        batch.blocks = Blocks::Building;
        Some(BlockJob {
            batch: BatchId { epoch: self.plan.epoch, proxy: self.index, number: batch.number },
            layout: Layout::of(knobs, self.catalog.get(), &mut batch.transactions),
        })
    }

    #[doc(hidden)]
    pub fn finish_block_job(&mut self, cx: &mut Cx<'_>, built: BuiltBlocks) {
        let BatchId { epoch, proxy, number } = built.batch;
        assert_eq!((epoch, proxy), (self.plan.epoch, self.index), "the job of another proxy");
        let batch = self.batches.iter_mut().find(|batch| batch.number == number);
        batch.expect("a batch stays until it is pushed").blocks = Blocks::Built(built.blocks);
        self.pump(cx);
        self.start_ready(cx);
    }

    /// The blocks of the decided batch at index `place`, unless they are a job's.
    pub(crate) fn take_blocks(&mut self, knobs: &Knobs, place: usize) -> Option<Built> {
        if self.needs_block_job(&self.batches[place]) {
            return None;
        }
        let batch = &mut self.batches[place];
        match core::mem::replace(&mut batch.blocks, Blocks::Building) {
            Blocks::Unbuilt => {
                Some(Layout::of(knobs, self.catalog.get(), &mut batch.transactions).build(knobs))
            }
            Blocks::Building => None,
            Blocks::Built(built) => Some(built),
        }
    }

    fn needs_block_job(&self, batch: &Batch) -> bool {
        batch.phase == Phase::Pushing
            && matches!(batch.blocks, Blocks::Unbuilt)
            && self.block_job_bytes_min.is_some_and(|bytes_min| batch.bytes() >= bytes_min)
    }
}

impl BlockJob {
    /// The batch that waits for it.
    #[must_use]
    pub const fn batch(&self) -> BatchId {
        self.batch
    }

    /// The size of its blocks before compression.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Takes time for each byte.
    pub fn run(self, knobs: &Knobs) -> BuiltBlocks {
        BuiltBlocks { batch: self.batch, blocks: self.layout.build(knobs) }
    }
}

impl BuiltBlocks {
    /// The batch that waits for them.
    #[must_use]
    pub const fn batch(&self) -> BatchId {
        self.batch
    }
}

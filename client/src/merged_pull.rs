//! Pulls streams that start at different versions, and merges them into whole versions.
//!
//! One pull has one start, and is refused if any of its streams is trimmed after that. So streams with a
//! later start get small pulls of their own, until the next merge has them in its main pull.

use std::collections::{BTreeMap, VecDeque};

use common::{Knobs, StreamId, Version};

use crate::handle::{Reader, SessionHandle, closed};
use crate::{Batch, Block, Error, PullFrom};

/// Pulls with a later start in one merge.
const LATE_PULLS_MAX: usize = 64;
const LATE_PULL_BYTES: u64 = 256 << 10;
/// A merge ends after this much data from late pulls, which do not prefetch.
const LATE_BYTES_MAX: u64 = 8 << 20;

/// A [raw](PullFrom::raw) pull of any number of streams, for backups and the archive.
#[derive(Debug)]
pub struct MergedPull {
    inputs: Vec<Input>,
    position: Version,
    end: Version,
    late_bytes: u64,
}

#[derive(Debug)]
struct Input {
    pull: Reader,
    is_late: bool,
    through: Version,
    batches: VecDeque<Batch>,
}

impl MergedPull {
    /// Each group of streams is pulled after its version, which is at least `position`. Groups ascend.
    /// One request names up to `streams_max` streams.
    pub async fn open(
        session: &SessionHandle,
        groups: &[(Version, Vec<StreamId>)],
        streams_max: usize,
        position: Version,
        mut end: Version,
    ) -> Result<Self, Error> {
        let mut pulls: Vec<(Version, &[StreamId])> = Vec::new();
        for (after, streams) in groups {
            pulls.extend(streams.chunks(streams_max).map(|some| (*after, some)));
        }
        let main_count = pulls.partition_point(|(after, _)| *after <= position);
        if let Some((after, _)) = pulls.get(main_count + LATE_PULLS_MAX) {
            end = end.min(*after);
        }
        let mut inputs = Vec::new();
        for (after, streams) in pulls.into_iter().take_while(|(after, _)| *after < end) {
            let (from, is_late) =
                (PullFrom::after(streams.to_vec(), after).raw(), after > position);
            let from = match main_count {
                _ if is_late => from.bytes_max(LATE_PULL_BYTES),
                1 => from,
                count => from.bytes_max(Knobs::default().pull_bytes_max / count as u64),
            };
            let pull = session.reader(from).await?;
            inputs.push(Input { pull, is_late, through: after, batches: VecDeque::new() });
        }
        Ok(Self { inputs, position, end, late_bytes: 0 })
    }

    /// Everything through this version was returned.
    #[must_use]
    pub const fn position(&self) -> Version {
        self.position
    }

    /// The next versions, possibly none. `None` ends this merge, perhaps before the requested end.
    pub async fn next(&mut self) -> Result<Option<Vec<Batch>>, Error> {
        if self.position >= self.end || self.late_bytes > LATE_BYTES_MAX {
            return Ok(None);
        }
        for input in self.inputs.iter_mut().filter(|input| input.through <= self.position) {
            let pulled = input.pull.pull(self.end).await.ok_or_else(closed)??;
            input.through = pulled.through;
            input.batches.extend(pulled.batches);
        }
        self.position = self.inputs.iter().map(|input| input.through).fold(self.end, Version::min);
        let mut merged: BTreeMap<Version, Batch> = BTreeMap::new();
        for input in &mut self.inputs {
            while let Some(batch) = input.batches.pop_front_if(|it| it.version <= self.position) {
                let Batch { version, commit_time, blocks } = batch;
                let empty = Batch { version, commit_time, blocks: Vec::new() };
                let late = blocks.iter().filter(|_| input.is_late).filter_map(Block::raw);
                self.late_bytes += late.map(|(body, _)| body.len() as u64).sum::<u64>();
                merged.entry(version).or_insert(empty).blocks.extend(blocks);
            }
        }
        for batch in merged.values_mut() {
            batch.blocks.sort_unstable_by_key(|block| block.stream);
        }
        Ok(Some(merged.into_values().collect()))
    }
}

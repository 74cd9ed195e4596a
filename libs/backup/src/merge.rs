//! Pulls streams that start at different versions, and merges them into whole versions.
//!
//! One pull has one start, and is refused if any of its streams is trimmed after that. So streams with a
//! later start get small pulls of their own, until the next merge has them in its main pull.

use std::collections::{BTreeMap, VecDeque};

use client::{Pull, PullFrom};
use common::message::PulledBlock;
use common::{Knobs, StreamId, Version};

use crate::source::Source;
use crate::{Batch, Result};

/// Pulls with a later start in one merge.
const LATE_PULLS_MAX: usize = 64;
const LATE_PULL_BYTES: u64 = 256 << 10;
/// A merge ends after this much data from late pulls, which do not prefetch.
const LATE_BYTES_MAX: u64 = 8 << 20;

pub(crate) struct Merge {
    inputs: Vec<Input>,
    /// Everything through here was returned.
    pub(crate) position: Version,
    end: Version,
    late_bytes: u64,
}

struct Input {
    pull: Pull,
    is_late: bool,
    through: Version,
    batches: VecDeque<client::Batch>,
}

impl Merge {
    /// Each group of streams is pulled after its version, which is at least `position`. Groups ascend.
    pub(crate) async fn open(
        source: &Source<'_>,
        groups: &[(Version, Vec<StreamId>)],
        position: Version,
        mut end: Version,
    ) -> Result<Self> {
        let mut pulls: Vec<(Version, &[StreamId])> = Vec::new();
        for (after, streams) in groups {
            pulls.extend(streams.chunks(source.streams_max).map(|some| (*after, some)));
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
            let pull = source.client.pull_from(from).await?;
            inputs.push(Input { pull, is_late, through: after, batches: VecDeque::new() });
        }
        Ok(Self { inputs, position, end, late_bytes: 0 })
    }

    /// The next versions, possibly none. `None` ends this merge, perhaps before the requested end.
    pub(crate) async fn next(&mut self, source: &Source<'_>) -> Result<Option<Vec<Batch>>> {
        if self.position >= self.end || self.late_bytes > LATE_BYTES_MAX {
            return Ok(None);
        }
        for input in self.inputs.iter_mut().filter(|input| input.through <= self.position) {
            let pulled = source.wait(input.pull.next_until(self.end)).await?;
            input.through = pulled.through;
            input.batches.extend(pulled.batches);
        }
        self.position = self.inputs.iter().map(|input| input.through).fold(self.end, Version::min);
        let mut merged: BTreeMap<Version, Batch> = BTreeMap::new();
        for input in &mut self.inputs {
            while let Some(batch) = input.batches.pop_front_if(|it| it.version <= self.position) {
                let client::Batch { version, commit_time, blocks } = batch;
                let empty = Batch { version, commit_time, blocks: Vec::new() };
                let into = &mut merged.entry(version).or_insert(empty).blocks;
                for block in blocks {
                    let client::Block { stream, base_offset, record_count, .. } = block;
                    let (body, checksum) = block.raw().expect("the pull is raw");
                    let bytes = body.len() as u32;
                    self.late_bytes += if input.is_late { u64::from(bytes) } else { 0 };
                    let entry = PulledBlock { stream, base_offset, record_count, bytes, checksum };
                    into.push((entry, body.clone()));
                }
            }
        }
        for batch in merged.values_mut() {
            batch.blocks.sort_unstable_by_key(|(entry, _)| entry.stream);
        }
        Ok(Some(merged.into_values().collect()))
    }
}

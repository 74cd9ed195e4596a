//! Merges the snapshots of several streams by version. It holds one chunk of each.

use std::collections::{BTreeMap, VecDeque};

use client::RecordRun;
use client::snapshot::Chunks;

use super::positions::Positions;
use super::version_budget::Charge;
use super::{Batch, decoded_bytes};
use crate::{Database, Delivered, Result, StreamId, Version};

/// By the version of each one's next record.
#[derive(Default)]
pub(super) struct Snapshots(BTreeMap<(Version, StreamId), Remainder>);

struct Remainder {
    chunks: Chunks,
    runs: VecDeque<RecordRun>,
}

impl Snapshots {
    /// Each starts after its checkpoint.
    pub(super) async fn open(db: &Database, positions: &Positions) -> Result<Self> {
        let mut all = Self::default();
        for (stream, snapshot) in &positions.snapshots {
            let chunks =
                Chunks::open(&db.0.session, *stream, positions.starts[stream], snapshot.position)
                    .await?;
            let mut rest = Remainder { chunks, runs: VecDeque::new() };
            while rest.pop_through(snapshot.checkpoint).await?.is_some() {}
            all.insert(rest);
        }
        Ok(all)
    }

    pub(super) fn next_version(&self) -> Option<Version> {
        self.0.keys().next().map(|(version, _)| *version)
    }

    /// Moves the records of the batch's version into it.
    pub(super) async fn fill(&mut self, mut charge: Charge, batch: &mut Batch) -> Result<()> {
        while let Some(entry) = self.0.first_entry().filter(|entry| entry.key().0 == batch.version)
        {
            let mut rest = entry.remove();
            while let Some(run) = rest.pop_through(batch.version).await? {
                let RecordRun { stream, position, commit_time, .. } = run;
                batch.commit_time = commit_time;
                let known_count = batch.records.len();
                for record in run.records() {
                    let (offset, record) = record?;
                    batch.records.push(Delivered {
                        stream,
                        offset,
                        position,
                        record: record.share(&run.encoded),
                    });
                }
                charge.add(decoded_bytes(&batch.records[known_count..]))?;
            }
            self.insert(rest);
        }
        batch.may_be_partial = true;
        batch.records.sort_by_key(|record| (record.position, record.stream, record.offset));
        Ok(())
    }

    fn insert(&mut self, rest: Remainder) {
        if let Some(next) = rest.runs.front() {
            self.0.insert((next.position.version, next.stream), rest);
        }
    }
}

impl Remainder {
    /// After `None`, `runs` is empty only at the end of the snapshot.
    async fn pop_through(&mut self, version: Version) -> Result<Option<RecordRun>> {
        if self.runs.is_empty() {
            self.runs = self.chunks.next().await?.into();
        }
        Ok(self.runs.pop_front_if(|run| run.position.version <= version))
    }
}

//! Groups records into commits, each with the checkpoint that describes it.
//!
//! Small transactions share a commit. A transaction is split only if it exceeds the commit limit, and then
//! between changes.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;

use anyhow::Result;
use bytes::{Bytes, BytesMut};
use common::StreamId;
use common::record::Record;

use crate::change::TableName;
use crate::checkpoint::{Checkpoint, Header, Part, Point};
use crate::live::database::{missing, unexpected};
use crate::live::state::transaction_record;

/// The size at which a commit closes, where atomicity leaves the choice.
const COMMIT_BYTES: usize = 512 << 10;
/// Room in a commit for the position, a marker and the conflict keys.
const RESERVED_BYTES: usize = 16 << 10;
/// Room for each table: its section, and its count in the position.
const TABLE_BYTES: usize = 256;

pub(in crate::live) struct Batcher {
    state_stream: StreamId,
    record_bytes_max: usize,
    /// Describes the log once `closed` and `group` have committed.
    checkpoint: Option<Checkpoint>,
    has_moved: bool,
    /// Whole transactions and snapshot rows.
    group: Batch,
    open: Option<Open>,
    pub(super) closed: VecDeque<(Batch, Option<Checkpoint>)>,
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) sections: BTreeMap<StreamId, BytesMut>,
    pub(super) bytes: usize,
    pub(super) counts: Counts,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) changes: u64,
    pub(super) snapshot_rows: u64,
}

/// The transaction being read.
struct Open {
    header: Header,
    batch: Batch,
    /// Changes that are in the log or in a batch.
    added: BTreeMap<TableName, u64>,
    /// Changes that an earlier session stored and that have not been read again yet.
    repeated: BTreeMap<TableName, u64>,
    is_split: bool,
}

impl Batcher {
    pub(super) fn new(
        state_stream: StreamId,
        commit_bytes_max: usize,
        checkpoint: Option<Checkpoint>,
    ) -> Self {
        Self {
            state_stream,
            record_bytes_max: commit_bytes_max.saturating_sub(RESERVED_BYTES),
            checkpoint,
            has_moved: false,
            group: Batch::default(),
            open: None,
            closed: VecDeque::new(),
        }
    }

    pub(in crate::live) const fn checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref()
    }

    pub(in crate::live) fn transaction(&self) -> Option<&Header> {
        self.open.as_ref().map(|open| &open.header)
    }

    pub(in crate::live) fn start(&mut self, checkpoint: Checkpoint) {
        (self.checkpoint, self.has_moved) = (Some(checkpoint), true);
    }

    /// Moves the checkpoint over a stretch without transactions.
    pub(in crate::live) fn advance(&mut self, at: Point) -> Result<()> {
        match self.checkpoint.as_mut().expect("a feed starts at a checkpoint") {
            checkpoint if checkpoint.at.covers(&at) => return Ok(()),
            Checkpoint { part: Some(part), .. } if !part.transaction.from.covers(&at) => {
                return Err(missing(&part.transaction));
            }
            checkpoint => checkpoint.at = at,
        }
        self.has_moved = true;
        Ok(())
    }

    pub(in crate::live) fn begin(&mut self, header: Header) -> Result<()> {
        if self.open.is_some() {
            return Err(unexpected("a transaction without an end"));
        }
        let part = self.checkpoint.as_ref().and_then(|checkpoint| checkpoint.part.as_ref());
        if let Some(part) = part.filter(|part| part.transaction != header) {
            return Err(missing(&part.transaction));
        }
        let added: BTreeMap<_, _> = part.iter().flat_map(|part| part.changes.clone()).collect();
        let (repeated, is_split) = (added.clone(), part.is_some());
        self.open = Some(Open { header, batch: Batch::default(), added, repeated, is_split });
        Ok(())
    }

    pub(in crate::live) fn commit(&mut self, at: Point) -> Result<()> {
        let mut open =
            self.open.take().ok_or_else(|| unexpected("a commit without a transaction"))?;
        if open.is_split {
            open.batch.add(self.state_stream, &[transaction_record(&open.header, "end")]);
        }
        self.make_room_in_group(open.batch.bytes);
        self.group.append(open.batch);
        let checkpoint = self.checkpoint.as_mut().expect("a feed starts at a checkpoint");
        (checkpoint.at, checkpoint.last, checkpoint.part) = (at, Some(open.header), None);
        self.has_moved = true;
        // A large transaction must not wait in memory beside the next one.
        self.make_room_in_group(0);
        Ok(())
    }

    /// Discards the checkpoint, which makes this or any later run start anew.
    pub(super) fn reset(&mut self) {
        if let Some(part) = self.checkpoint.take().and_then(|checkpoint| checkpoint.part) {
            self.add(self.state_stream, &[transaction_record(&part.transaction, "abandoned")]);
        }
        self.has_moved = true;
    }

    /// Passes over the table's next change if it is already in the log.
    pub(super) fn skip_repeat(&mut self, table: &TableName) -> bool {
        let left = self.open.as_mut().and_then(|open| open.repeated.get_mut(table));
        left.filter(|left| **left > 0).map(|left| *left -= 1).is_some()
    }

    /// Adds records that must share a commit.
    pub(super) fn add(&mut self, stream: StreamId, records: &[Record]) {
        let bytes = records.iter().map(Record::encoded_bytes).sum();
        if let Some(open) = &self.open {
            let bytes_max = if open.is_split { self.target_bytes() } else { self.record_bytes_max };
            if open.batch.bytes > 0
                && open.batch.bytes + bytes + open.added.len() * TABLE_BYTES > bytes_max
            {
                self.split();
            }
        } else {
            self.make_room_in_group(bytes);
        }
        self.open.as_mut().map_or(&mut self.group, |open| &mut open.batch).add(stream, records);
    }

    /// The open transaction's earlier changes of this table.
    pub(super) fn change_count(&self, table: &TableName) -> u64 {
        self.open.as_ref().and_then(|open| open.added.get(table).copied()).unwrap_or(0)
    }

    /// Counts a change once all of its records are added.
    pub(super) fn count(&mut self, table: &TableName) {
        let Some(open) = &mut self.open else { return self.group.counts.snapshot_rows += 1 };
        open.batch.counts.changes += 1;
        match open.added.get_mut(table) {
            Some(count) => *count += 1,
            None => drop(open.added.insert(table.clone(), 1)),
        }
    }

    /// The open transaction's encoded records for this stream that are in no closed batch.
    pub(super) fn open_section(&self, stream: StreamId) -> Bytes {
        let section = self.open.as_ref().and_then(|open| open.batch.sections.get(&stream));
        section.cloned().unwrap_or_default().freeze()
    }

    /// Closes all batches with records of this stream, even if that splits the open transaction.
    pub(super) fn close_stream(&mut self, stream: StreamId) {
        self.close_group();
        if self.open.as_ref().is_some_and(|open| open.batch.sections.contains_key(&stream)) {
            self.split();
        }
    }

    pub(in crate::live) fn close_group(&mut self) {
        if take(&mut self.has_moved) || self.has_records() {
            self.closed.push_back((take(&mut self.group), self.checkpoint.clone()));
        }
    }

    pub(super) const fn has_records(&self) -> bool {
        self.group.bytes > 0
    }

    fn split(&mut self) {
        self.close_group();
        let open = self.open.as_mut().expect("only an open transaction is split");
        if !std::mem::replace(&mut open.is_split, true) {
            open.batch.add(self.state_stream, &[transaction_record(&open.header, "begin")]);
        }
        let changes = open.added.clone().into_iter().collect();
        let checkpoint = self.checkpoint.as_mut().expect("a feed starts at a checkpoint");
        checkpoint.part = Some(Part { transaction: open.header.clone(), changes });
        self.closed.push_back((take(&mut open.batch), self.checkpoint.clone()));
    }

    fn make_room_in_group(&mut self, bytes: usize) {
        let size = self.group.bytes + self.group.sections.len() * TABLE_BYTES;
        if self.has_records() && size + bytes > self.target_bytes() {
            self.close_group();
        }
    }

    fn target_bytes(&self) -> usize {
        COMMIT_BYTES.min(self.record_bytes_max)
    }
}

impl Batch {
    fn add(&mut self, stream: StreamId, records: &[Record]) {
        let section = self.sections.entry(stream).or_default();
        for record in records {
            self.bytes += record.encoded_bytes();
            record.encode(section);
        }
    }

    fn append(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.counts.changes += other.counts.changes;
        for (stream, section) in other.sections {
            self.sections.entry(stream).or_default().unsplit(section);
        }
    }
}

#[cfg(test)]
mod tests {
    use common::record::decode_records;

    use super::*;
    use crate::lsn::Lsn;

    const STATE: StreamId = StreamId(16);
    const SIZES: [u64; 6] = [1, 90, 3, 0, 10, 200];

    /// Reads transactions of `SIZES` changes to two tables, starting at a checkpoint.
    fn commits(from: Option<Checkpoint>) -> VecDeque<(Batch, Option<Checkpoint>)> {
        let point = |number| Point::Lsn(Lsn(number));
        let mut batcher =
            Batcher::new(STATE, RESERVED_BYTES + 1500, from.or(Some(Checkpoint::at(point(0)))));
        let start = point(0).distance_to(&batcher.checkpoint().unwrap().at);
        for (number, size) in (0..).zip(SIZES).skip(start as usize) {
            batcher
                .begin(Header { from: point(number), id: number.to_string(), time_us: 0 })
                .unwrap();
            for change in 0..size {
                let table = TableName { schema: String::new(), name: (change % 2).to_string() };
                if !batcher.skip_repeat(&table) {
                    batcher.add(
                        StreamId(17 + change % 2),
                        &[Record::append(format!("{number}.{change}"))],
                    );
                    batcher.count(&table);
                }
            }
            batcher.commit(point(number + 1)).unwrap();
        }
        batcher.close_group();
        batcher.closed
    }

    fn streams(commits: VecDeque<(Batch, Option<Checkpoint>)>) -> BTreeMap<StreamId, BytesMut> {
        let mut all = Batch::default();
        commits.into_iter().for_each(|(batch, _)| all.append(batch));
        all.sections
    }

    #[test]
    fn resuming_after_any_commit_gives_the_same_streams() {
        let expected = streams(commits(None));
        let count =
            |stream| decode_records(&expected[&stream].clone().freeze()).unwrap().len() as u64;
        assert_eq!(count(StreamId(17)) + count(StreamId(18)), SIZES.iter().sum::<u64>());
        assert_eq!(count(STATE), 4, "two split transactions, each with two markers");
        for kept in 1..commits(None).len() {
            let mut log = commits(None);
            log.truncate(kept);
            log.extend(commits(log[kept - 1].1.clone()));
            assert_eq!(streams(log), expected, "after {kept} commits");
        }
    }
}

//! The results of a pull: whole versions, whose blocks are still encoded.
//!
//! ```text
//! Batch v17 --+-- Block s16 offsets 40..43   sections of transactions 0 and 2 of the batch
//!             `-- Block s20 offsets 7..8     section of transaction 2
//! ```
//!
//! Checksums, section counts and offsets are checked before delivery. Records are decoded on access.
//!
//! With a filter, a block without a match may arrive without its records, and [`Block::records`] filters the
//! other blocks. Every block is still listed, so offsets stay consecutive (I12). Only a time range skips
//! blocks.

use std::sync::Arc;

use bytes::Bytes;
use common::message::PulledBlock;
use common::record::{Record, RecordRef, Section, borrowed_records, decode_records, sections};
use common::{Code, Filter, Offset, Position, StreamId, Version, WallTime};

use crate::Error;

/// The blocks of the pulled streams in one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The version.
    pub version: Version,
    /// The sequencer's wall clock when it issued the version.
    pub commit_time: WallTime,
    /// By stream, ascending; each stream once.
    pub blocks: Vec<Block>,
}

impl Batch {
    /// The records that match the filter, ordered by position, then by stream and offset.
    ///
    /// # Errors
    /// [`Error::Corrupt`] when a record does not fit the layout.
    pub fn records(&self) -> Result<Vec<Delivered>, Error> {
        let mut all = Vec::new();
        for block in &self.blocks {
            all.extend(block.records()?);
        }
        all.sort_by_key(|record| (record.position, record.stream, record.offset));
        Ok(all)
    }

    /// The encoded records by stream, then by transaction. A filter is not applied to them.
    pub fn runs(&self) -> impl Iterator<Item = RecordRun> {
        self.blocks.iter().flat_map(Block::runs)
    }
}

/// Encoded records of one transaction and stream, with consecutive offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordRun {
    /// The stream.
    pub stream: StreamId,
    /// The first record's offset.
    pub offset: Offset,
    /// The number of records.
    pub count: u32,
    /// The transaction's position.
    pub position: Position,
    /// The transaction's commit time.
    pub commit_time: WallTime,
    /// The records.
    pub encoded: Bytes,
}

impl RecordRun {
    /// The offset after the last record.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.offset.plus(u64::from(self.count))
    }

    /// The records with their offsets, or [`Error::Corrupt`].
    pub fn records(&self) -> impl Iterator<Item = Result<(Offset, RecordRef<'_>), Error>> {
        (self.offset.0..).zip(borrowed_records(&self.encoded)).map(|(offset, record)| {
            let corrupt =
                |error| Error::new(Code::Corrupt, format!("{} o{offset}: {error}", self.stream));
            Ok((Offset(offset), record.map_err(corrupt)?))
        })
    }
}

/// All records of one stream in one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The stream.
    pub stream: StreamId,
    /// The version.
    pub version: Version,
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The number of records, including those that the filter rejects.
    pub record_count: u32,
    /// Empty if the log server has omitted the records, and in a raw pull.
    sections: Vec<Section>,
    /// The body and its checksum, in a raw pull.
    raw: Option<(Bytes, u32)>,
    commit_time: WallTime,
    filter: Arc<Filter>,
}

/// A record with its stream, offset and position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// The stream.
    pub stream: StreamId,
    /// The record's number in its stream.
    pub offset: Offset,
    /// The position of its transaction in the commit order.
    pub position: Position,
    /// The record.
    pub record: Record,
}

impl Block {
    /// Checks a block against its entry.
    pub(crate) fn check(
        version: Version,
        commit_time: WallTime,
        entry: &PulledBlock,
        body: &Bytes,
        filter: &Arc<Filter>,
    ) -> Result<Self, Error> {
        let block = Self::without_records(version, commit_time, entry, filter);
        if body.is_empty() && !filter.is_empty() && entry.record_count > 0 {
            return Ok(block);
        }
        check_body(version, entry, body)?;
        block.with_sections(body)
    }

    fn with_sections(self, body: &Bytes) -> Result<Self, Error> {
        let Self { stream, version, record_count, .. } = self;
        let corrupt =
            |what: String| Error::new(Code::Corrupt, format!("{stream} {version}: {what}"));
        let sections = sections(body).map_err(|error| corrupt(error.to_string()))?;
        let counted: u64 = sections.iter().map(|section| u64::from(section.record_count)).sum();
        if counted != u64::from(record_count) || record_count == 0 {
            return Err(corrupt(format!(
                "the block declares {record_count} records, but its sections hold {counted}"
            )));
        }
        if !sections.windows(2).all(|pair| pair[0].index < pair[1].index) {
            return Err(corrupt("sections out of order".to_owned()));
        }
        Ok(Self { sections, ..self })
    }

    /// Checks only the checksum, and keeps the body as it is.
    pub(crate) fn check_raw(
        version: Version,
        commit_time: WallTime,
        entry: &PulledBlock,
        body: &Bytes,
        filter: &Arc<Filter>,
    ) -> Result<Self, Error> {
        check_body(version, entry, body)?;
        let raw = Some((body.clone(), entry.checksum));
        Ok(Self { raw, ..Self::without_records(version, commit_time, entry, filter) })
    }

    fn without_records(
        version: Version,
        commit_time: WallTime,
        entry: &PulledBlock,
        filter: &Arc<Filter>,
    ) -> Self {
        let PulledBlock { stream, base_offset, record_count, .. } = *entry;
        let (sections, raw, filter) = (Vec::new(), None, filter.clone());
        Self { stream, version, base_offset, record_count, sections, raw, commit_time, filter }
    }

    /// The encoded records by transaction. The block of a raw pull is decompressed only now.
    ///
    /// # Errors
    /// [`Error::Corrupt`] when the body does not fit the layout.
    pub fn into_runs(mut self) -> Result<Vec<RecordRun>, Error> {
        if let Some((body, _)) = self.raw.take() {
            self = self.with_sections(&body)?;
        }
        Ok(self.runs().collect())
    }

    fn runs(&self) -> impl Iterator<Item = RecordRun> {
        self.sections().map(|(offset, section)| RecordRun {
            stream: self.stream,
            offset,
            count: section.record_count,
            position: Position { version: self.version, index: section.index },
            commit_time: self.commit_time,
            encoded: section.records.clone(),
        })
    }

    /// The stored body and its crc32c, if the pull is [raw](crate::PullFrom::raw).
    #[must_use]
    pub fn raw(&self) -> Option<(&Bytes, u32)> {
        self.raw.as_ref().map(|(body, checksum)| (body, *checksum))
    }

    /// The entry and the stored body, if the pull is [raw](crate::PullFrom::raw).
    #[must_use]
    pub fn into_raw(self) -> Option<(PulledBlock, Bytes)> {
        let Self { stream, base_offset, record_count, .. } = self;
        let (body, checksum) = self.raw?;
        Some((
            PulledBlock { stream, base_offset, record_count, bytes: body.len() as u32, checksum },
            body,
        ))
    }

    /// The offset after the last record.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.base_offset.plus(u64::from(self.record_count))
    }

    /// The encoded sections, one per transaction, each with the offset of its first record. A filter omits
    /// all of a block's sections or none, so they may contain records that do not match.
    pub fn sections(&self) -> impl Iterator<Item = (Offset, &Section)> {
        let mut next = self.base_offset;
        self.sections.iter().map(move |section| {
            let offset = next;
            next = next.plus(u64::from(section.record_count));
            (offset, section)
        })
    }

    /// Decodes the records, and returns those that match the pull's filter.
    ///
    /// # Errors
    /// [`Error::Corrupt`] when a record does not fit the layout.
    pub fn records(&self) -> Result<Vec<Delivered>, Error> {
        let may_be_all = if self.filter.is_empty() { self.record_count as usize } else { 0 };
        let mut delivered = Vec::with_capacity(may_be_all);
        for (first, section) in self.sections() {
            let corrupt = |what: String| {
                Error::new(Code::Corrupt, format!("{} {}: {what}", self.stream, self.version))
            };
            let records =
                decode_records(&section.records).map_err(|error| corrupt(error.to_string()))?;
            if records.len() as u64 != u64::from(section.record_count) {
                return Err(corrupt(format!(
                    "the section declares {} records, but holds {}",
                    section.record_count,
                    records.len()
                )));
            }
            let position = Position { version: self.version, index: section.index };
            let wanted = records
                .into_iter()
                .enumerate()
                .filter(|(_, record)| self.filter.matches_at(record, self.commit_time));
            delivered.extend(wanted.map(|(place, record)| Delivered {
                stream: self.stream,
                offset: first.plus(place as u64),
                position,
                record,
            }));
        }
        Ok(delivered)
    }
}

fn check_body(version: Version, entry: &PulledBlock, body: &[u8]) -> Result<(), Error> {
    let PulledBlock { stream, checksum, .. } = *entry;
    let computed = crc32c::crc32c(body);
    if computed == checksum {
        return Ok(());
    }
    let detail = format!("{stream} {version}: checksum {checksum:08x}, computed {computed:08x}");
    Err(Error::new(Code::Corrupt, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_filters_takes_a_block_without_its_records() {
        let entry = |record_count| PulledBlock {
            stream: StreamId(16),
            base_offset: Offset(7),
            record_count,
            bytes: 0,
            checksum: 0,
        };
        let check = |count, filter: Filter| {
            Block::check(Version(1), WallTime(0), &entry(count), &Bytes::new(), &Arc::new(filter))
        };
        let wants = || Filter::new().key_prefix("eu/");
        let block = check(3, wants()).unwrap();
        assert_eq!((block.end_offset(), block.records()), (Offset(10), Ok(vec![])));
        for wrong in [check(3, Filter::new()), check(0, wants())] {
            assert_eq!(wrong.unwrap_err().code(), Code::Corrupt);
        }
    }
}

//! Decides which records a compaction keeps. A view of the kept records equals a view of all of them.

use std::collections::BTreeMap;

use common::Offset;
use common::record::{Op, RecordRef};

use crate::row;

/// Memory that a key takes in the map, beside its own bytes.
const ENTRY_BYTES: usize = 80;

/// For each key, the offset from which its records are needed.
#[derive(Debug)]
pub(super) struct KeyMap {
    /// `None`: all records, because a partial put moved the row to another key.
    needed_from: BTreeMap<Box<[u8]>, Option<Offset>>,
    /// `None` once a key did not fit. Keys outside the map keep all their records.
    room_bytes: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Status {
    Needed,
    /// A delete whose earlier records are all superseded.
    Tombstone,
    Superseded,
}

impl KeyMap {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { needed_from: BTreeMap::new(), room_bytes: Some(bytes_max) }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.room_bytes.is_none()
    }

    /// First pass, in offset order.
    pub(super) fn insert(&mut self, offset: Offset, record: &RecordRef<'_>) {
        let header =
            |name: &str| Some(record.headers().find(|found| found.0 == name.as_bytes())?.1);
        match record.op {
            Op::Append => {}
            Op::Put if header(row::PARTIAL.0) == Some(row::PARTIAL.1.as_bytes()) => {
                if let Some(old) =
                    header(row::OLD_KEY).and_then(|key| self.needed_from.get_mut(key))
                {
                    *old = None;
                }
            }
            Op::Put | Op::Delete => self.supersede(record.key, offset),
        }
    }

    /// Second pass.
    pub(super) fn status(&self, offset: Offset, record: &RecordRef<'_>) -> Status {
        match (record.op, self.needed_from.get(record.key).copied().flatten()) {
            (Op::Put | Op::Delete, Some(needed)) if offset < needed => Status::Superseded,
            (Op::Delete, Some(_)) => Status::Tombstone,
            _ => Status::Needed,
        }
    }

    fn supersede(&mut self, key: &[u8], offset: Offset) {
        if let Some(needed) = self.needed_from.get_mut(key) {
            *needed = needed.and(Some(offset));
            return;
        }
        self.room_bytes =
            self.room_bytes.and_then(|room| room.checked_sub(key.len() + ENTRY_BYTES));
        if !self.is_full() {
            self.needed_from.insert(key.into(), Some(offset));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use common::record::{Record, borrowed_records};
    use common::{Position, Prng, StreamId, Version, WallTime};

    use super::*;
    use crate::{RecordRun, ViewLoader};

    fn compacted(encoded: &[u8], bytes_max: usize) -> Vec<u8> {
        let records = || (0..).map(Offset).zip(borrowed_records(encoded).map(Result::unwrap));
        let mut keys = KeyMap::new(bytes_max);
        records().for_each(|(offset, record)| keys.insert(offset, &record));
        let kept =
            records().filter(|(offset, record)| keys.status(*offset, record) == Status::Needed);
        kept.flat_map(|(_, record)| record.encoded).copied().collect()
    }

    fn rows(encoded: &[u8]) -> Vec<(Bytes, Bytes)> {
        let (stream, position, commit_time) = (StreamId(17), Position::default(), WallTime(0));
        let (mut loader, encoded) = (ViewLoader::default(), encoded.to_vec().into());
        loader
            .apply(&RecordRun {
                stream,
                offset: Offset(0),
                count: 0,
                position,
                commit_time,
                encoded,
            })
            .unwrap();
        loader.finish(Version(1)).scan(stream, b"", None, Version(1)).unwrap().collect()
    }

    #[test]
    fn only_the_last_put_of_a_key_stays() {
        let mut encoded = BytesMut::new();
        let records = [
            Record::put("a", "1"),
            Record::put("b", "2"),
            Record::put("a", "3"),
            Record::delete("b"),
        ];
        records.iter().for_each(|record| record.encode(&mut encoded));
        let kept = common::record::decode_records(&compacted(&encoded, 1000).into());
        assert_eq!(kept.unwrap(), [Record::put("a", "3")]);
    }

    #[test]
    fn a_view_is_unchanged_by_compaction_even_with_a_full_key_map() {
        for seed in 0..500 {
            let (mut prng, mut encoded) = (Prng::new(seed), BytesMut::new());
            for step in 0..30 {
                let [key, old] = [(); 2].map(|()| prng.below(6).to_string());
                let mut put =
                    Record::put(key.clone(), format!("{{\"c{}\":{step}}}", prng.below(4)));
                let partial = (row::PARTIAL.0.into(), row::PARTIAL.1.into());
                match prng.below(20) {
                    0 => put = row::truncate(),
                    1 | 2 => put.op = Op::Append,
                    3..=5 => put = Record::delete(key),
                    6..=9 => put.headers = vec![partial],
                    10 => {
                        Record::delete(old.clone()).encode(&mut encoded);
                        put.headers = vec![partial, (row::OLD_KEY.into(), old.into())];
                    }
                    _ => {}
                }
                put.encode(&mut encoded);
            }
            let twice = compacted(&compacted(&encoded, prng.below(700) as usize), 1000);
            assert_eq!(rows(&twice), rows(&encoded), "seed {seed}");
        }
    }
}

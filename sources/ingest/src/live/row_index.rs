//! The rows that a stream holds, by key, or by the whole row if there is no key.
//!
//! It is a hash table with chaining in a temporary file, so its memory does not depend on the table's size.
//!
//! ```text
//! file    link for each bucket | entries
//! entry   link | key length: u64 | row length: u64 | key | row
//! link    the offset of the chain's next entry, or 0: u64
//! ```

use std::fs::File;
use std::hash::BuildHasher;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::keyed::{Image, KeyedChange};
use crate::runtime::RandomState;

const LINK_BYTES: u64 = 8;
const HEADER_BYTES: u64 = 24;
const BUCKETS_MIN: u64 = 1024;
/// A new file has this many buckets for each row. It is rebuilt once it has as many entries as buckets, which
/// bounds both the chains and the space of removed entries.
const BUCKETS_PER_ROW: u64 = 3;

pub(super) struct RowIndex {
    file: File,
    file_bytes: u64,
    hasher: RandomState,
    bucket_count: u64,
    /// Includes removed entries.
    entry_count: u64,
    row_count: u64,
}

impl RowIndex {
    pub(super) fn new() -> io::Result<Self> {
        Self::with_buckets(BUCKETS_MIN)
    }

    /// Applies a change, and returns it with the old row that the stream holds. Returns `None` if that row is
    /// missing or the new key is taken; the index must then be discarded.
    pub(super) fn apply(&mut self, mut change: KeyedChange) -> io::Result<Option<KeyedChange>> {
        let (old, new) = match &mut change {
            KeyedChange::Insert(new) => (None, Some(new)),
            KeyedChange::Update { old, new, .. } => {
                (Some(old.get_or_insert_with(|| new.clone())), Some(new))
            }
            KeyedChange::Delete(old) => (Some(old), None),
            KeyedChange::Truncate => {
                *self = Self::new()?;
                (None, None)
            }
        };
        if let Some(old) = old {
            let Some(held) = self.remove(old)? else { return Ok(None) };
            *old = held;
        }
        if let Some(new) = new {
            if new.key.is_some() && self.remove(new)?.is_some() {
                return Ok(None);
            }
            self.insert(new)?;
        }
        Ok(Some(change))
    }

    pub(super) fn insert(&mut self, row: &Image) -> io::Result<()> {
        let bucket = self.bucket_offset(row);
        let key = row.key.as_deref().unwrap_or_default();
        let [next] = self.read_numbers(bucket)?;
        let header = [next, key.len() as u64, row.json.len() as u64].map(u64::to_le_bytes);
        let entry = [header.as_flattened(), key, &row.json].concat();
        self.file.write_all_at(&entry, self.file_bytes)?;
        self.file.write_all_at(&self.file_bytes.to_le_bytes(), bucket)?;
        self.file_bytes += entry.len() as u64;
        self.entry_count += 1;
        self.row_count += 1;
        Ok(())
    }

    pub(super) const fn needs_rebuild(&self) -> bool {
        self.entry_count >= self.bucket_count
    }

    /// Copies every row, so it blocks for long.
    pub(super) fn rebuilt(&self) -> io::Result<Self> {
        let mut rebuilt = Self::with_buckets(BUCKETS_MIN.max(self.row_count * BUCKETS_PER_ROW))?;
        for bucket in 0..self.bucket_count {
            let [mut offset] = self.read_numbers(bucket * LINK_BYTES)?;
            while offset != 0 {
                let (row, next) = self.read_entry(offset)?;
                rebuilt.insert(&row)?;
                offset = next;
            }
        }
        Ok(rebuilt)
    }

    fn with_buckets(bucket_count: u64) -> io::Result<Self> {
        let file = tempfile::tempfile()?;
        let file_bytes = bucket_count * LINK_BYTES;
        file.set_len(file_bytes)?;
        let hasher = RandomState::new();
        Ok(Self { file, file_bytes, hasher, bucket_count, entry_count: 0, row_count: 0 })
    }

    fn remove(&mut self, row: &Image) -> io::Result<Option<Image>> {
        let mut link = self.bucket_offset(row);
        let [mut offset] = self.read_numbers(link)?;
        while offset != 0 {
            let (held, next) = self.read_entry(offset)?;
            if identity(&held) == identity(row) {
                self.file.write_all_at(&next.to_le_bytes(), link)?;
                self.row_count -= 1;
                return Ok(Some(held));
            }
            link = offset;
            offset = next;
        }
        Ok(None)
    }

    fn bucket_offset(&self, row: &Image) -> u64 {
        self.hasher.hash_one(identity(row)) % self.bucket_count * LINK_BYTES
    }

    /// The entry's row and link.
    fn read_entry(&self, offset: u64) -> io::Result<(Image, u64)> {
        let [next, key_bytes, row_bytes] = self.read_numbers(offset)?;
        let mut body = vec![0; (key_bytes + row_bytes) as usize];
        self.file.read_exact_at(&mut body, offset + HEADER_BYTES)?;
        let mut json = Bytes::from(body);
        let key = Some(json.split_to(key_bytes as usize)).filter(|key| !key.is_empty());
        Ok((Image { key, json }, next))
    }

    fn read_numbers<const N: usize>(&self, offset: u64) -> io::Result<[u64; N]> {
        let mut numbers = [[0; 8]; N];
        self.file.read_exact_at(numbers.as_flattened_mut(), offset)?;
        Ok(numbers.map(u64::from_le_bytes))
    }
}

fn identity(row: &Image) -> &[u8] {
    row.key.as_ref().unwrap_or(&row.json)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use common::Prng;

    use super::*;

    #[test]
    fn it_equals_a_model_and_reclaims_space() {
        const IDENTITIES: u64 = 3000;
        let mut prng = Prng::new(1);
        let mut index = RowIndex::new().unwrap();
        let mut model = BTreeMap::<u64, Vec<Bytes>>::new();
        for step in 0..60_000 {
            let id = prng.below(IDENTITIES);
            let row = match id % 2 {
                0 => Image { key: Some(id.to_string().into()), json: step.to_string().into() },
                _ => Image { key: None, json: id.to_string().into() },
            };
            let copies = model.entry(id).or_default();
            let copies_max = if row.key.is_some() { 1 } else { 2 };
            if copies.len() < copies_max && prng.chance(2, 3) {
                if index.needs_rebuild() {
                    index = index.rebuilt().unwrap();
                }
                index.insert(&row).unwrap();
                copies.push(row.json);
            } else {
                assert_eq!(index.remove(&row).unwrap().map(|held| held.json), copies.pop());
            }
        }
        assert!(index.entry_count <= IDENTITIES * BUCKETS_PER_ROW, "{}", index.entry_count);
    }
}

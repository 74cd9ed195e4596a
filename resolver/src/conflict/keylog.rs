//! The bytes of written keys: a first-in, first-out log that the points and the runs point into.
//!
//! ```text
//! chunk      1 MiB                                  a reference: | chunk mod 2^14 | word: 18 |
//!            +------+--------+---------+-----+------+---
//!            | link | length | key ... | pad | link | length | key ...       all begin at a multiple of 4
//!            +------+--------+---------+-----+------+---                     link, length: u32
//! ```
//!
//! Keys are appended, so a key's position gives its age. The link belongs to the caller, and points to an
//! earlier key. A chunk is dropped whole, once no run and no read in the window can reach it. A chunk grows
//! to fit a key that is longer than the chunk size.

use std::collections::VecDeque;

use super::window::Seq;

/// The size at which a chunk is full.
const CHUNK_BYTES: usize = WORDS * WORD_BYTES;
const WORD_BITS: u32 = if cfg!(test) { 6 } else { 18 };
const WORDS: usize = 1 << WORD_BITS;
const WORD_BYTES: usize = 4;
/// Chunks at once, at most: 16 GiB of keys.
const CHUNKS_MAX: usize = 1 << (32 - WORD_BITS);
/// The number of the first chunk. Tests start near the point where references wrap around.
const FIRST_CHUNK: u64 = if cfg!(test) { (1 << (32 - WORD_BITS)) - 20 } else { 0 };
/// Empty chunks that are kept for the next keys.
const SPARES_MAX: usize = 1;

/// A position in the log: words since it began, counting chunks as full.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Position(pub(super) u64);

/// Where a key is in the log: the lower half of its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(transparent)]
pub(super) struct KeyRef(u32);

impl From<Position> for KeyRef {
    fn from(position: Position) -> Self {
        Self(position.0 as u32)
    }
}

#[derive(Clone, Debug)]
struct Chunk {
    bytes: Vec<u8>,
    /// The last batch that wrote into it.
    newest: Seq,
}

#[derive(Clone, Debug)]
pub(super) struct KeyLog {
    chunks: VecDeque<Chunk>,
    /// The number of the first chunk.
    first: u64,
    spares: Vec<Vec<u8>>,
    bytes: usize,
}

impl KeyLog {
    pub(super) const fn new() -> Self {
        Self { chunks: VecDeque::new(), first: FIRST_CHUNK, spares: Vec::new(), bytes: 0 }
    }

    /// The log's end: existing keys are before this position, and future keys at or after it.
    pub(super) fn end(&self) -> Position {
        let (chunks, in_last) = match self.chunks.back() {
            Some(last) if last.bytes.len() < CHUNK_BYTES => {
                (self.chunks.len() - 1, last.bytes.len() / WORD_BYTES)
            }
            _ => (self.chunks.len(), 0),
        };
        Position((self.first + chunks as u64) << WORD_BITS | in_last as u64)
    }

    /// Appends a key that batch `seq` wrote.
    pub(super) fn append(&mut self, key: &[u8], link: u32, seq: Seq) -> Position {
        let position = self.end();
        if self.chunks.back().is_none_or(|chunk| chunk.bytes.len() >= CHUNK_BYTES) {
            assert!(self.chunks.len() < CHUNKS_MAX, "{} chunks of keys", self.chunks.len());
            let size = if self.chunks.is_empty() { 0 } else { CHUNK_BYTES + CHUNK_BYTES / 32 };
            let bytes = self.spares.pop().unwrap_or_else(|| Vec::with_capacity(size));
            self.chunks.push_back(Chunk { bytes, newest: seq });
        }
        let chunk = self.chunks.back_mut().expect("one was pushed if there was none");
        assert!(chunk.newest <= seq, "batch {seq:?} after {:?}", chunk.newest);
        let begin = chunk.bytes.len();
        let length = u32::try_from(key.len()).expect("a key below 4 GiB");
        let end = (begin + 2 * WORD_BYTES + key.len()).next_multiple_of(WORD_BYTES);
        chunk.bytes.reserve(end - begin);
        let head = u64::from(length) << 32 | u64::from(link);
        chunk.bytes.extend_from_slice(&head.to_le_bytes());
        chunk.bytes.extend_from_slice(key);
        if chunk.bytes.len() < end {
            chunk.bytes.resize(end, 0);
        }
        chunk.newest = seq;
        self.bytes += end - begin;
        position
    }

    pub(super) fn key(&self, at: KeyRef) -> &[u8] {
        self.entry(at).1
    }

    /// The link of a key, and the key.
    pub(super) fn entry(&self, at: KeyRef) -> (u32, &[u8]) {
        let (chunk, word) = self.place(at);
        entry(&self.chunks[chunk].bytes[word * WORD_BYTES..])
    }

    /// Prefetches the first cache line of a key.
    pub(super) fn touch(&self, at: KeyRef) -> usize {
        self.entry(at).1.len()
    }

    /// The key at `at` and those after it, in the order they were written.
    pub(super) fn keys_from(&self, at: KeyRef) -> impl Iterator<Item = (KeyRef, &[u8])> {
        let (mut chunk, mut word) = self.place(at);
        core::iter::from_fn(move || {
            if word * WORD_BYTES >= self.chunks.get(chunk)?.bytes.len() {
                (chunk, word) = (chunk + 1, 0);
            }
            let (_, key) = entry(&self.chunks.get(chunk)?.bytes[word * WORD_BYTES..]);
            let at = Position((self.first + chunk as u64) << WORD_BITS | word as u64);
            word += 2 + key.len().div_ceil(WORD_BYTES);
            Some((at.into(), key))
        })
    }

    /// The chunk that a reference leads to, and the word in it.
    fn place(&self, at: KeyRef) -> (usize, usize) {
        let chunk = (at.0 >> WORD_BITS).wrapping_sub(self.first as u32) as usize % CHUNKS_MAX;
        (chunk, at.0 as usize % WORDS)
    }

    /// Drops up to `chunks_max` chunks in which nothing newer than `unused` was written.
    pub(super) fn expire(&mut self, unused: Seq, chunks_max: usize) {
        for _ in 0..chunks_max {
            let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.newest <= unused) else {
                return;
            };
            self.first += 1;
            let mut bytes = chunk.bytes;
            self.bytes -= bytes.len();
            if self.spares.len() < SPARES_MAX && bytes.len() < 2 * CHUNK_BYTES {
                bytes.clear();
                self.spares.push(bytes);
            }
        }
    }

    /// Subtracts `by` from the batch numbers.
    pub(super) fn renumber(&mut self, by: u32) {
        for chunk in &mut self.chunks {
            chunk.newest.0 = chunk.newest.0.saturating_sub(by);
        }
    }

    pub(super) const fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn check(&self, newest: Seq) {
        let mut before = Seq::NONE;
        for chunk in &self.chunks {
            assert!(before <= chunk.newest, "chunks of {:?} after {before:?}", chunk.newest);
            before = chunk.newest;
        }
        assert!(before <= newest, "a chunk of {before:?}, newest {newest:?}");
        let bytes: usize = self.chunks.iter().map(|chunk| chunk.bytes.len()).sum();
        assert_eq!(bytes, self.bytes, "bytes of the chunks");
    }
}

/// The link and the key that `bytes` begin with.
fn entry(bytes: &[u8]) -> (u32, &[u8]) {
    let (head, rest) = bytes.split_first_chunk().expect("the head of a key is never cut");
    let head = u64::from_le_bytes(*head);
    (head as u32, &rest[..(head >> 32) as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_all_lengths_are_found_until_their_chunk_goes() {
        let mut log = KeyLog::new();
        let keys: Vec<Vec<u8>> = (0..3000_usize).map(|i| vec![i as u8; i * 7 % 400]).collect();
        let mut all = Vec::new();
        for (seq, batch) in (1..).zip(keys.chunks(100)) {
            let before = log.end();
            for (link, key) in (seq..).zip(batch) {
                all.push((log.append(key, link, Seq(seq)), link, key, seq));
            }
            let huge = vec![seq as u8; CHUNK_BYTES + 5];
            let at = log.append(&huge, 0, Seq(seq));
            assert!(before < at && at < log.end());
            assert_eq!(log.key(at.into()), huge);
            let unused = seq.saturating_sub(5);
            log.expire(Seq(unused), 3);
            log.check(Seq(seq));
            all.iter().filter(|(.., seq)| *seq > unused).for_each(|(at, link, key, _)| {
                assert_eq!(log.entry((*at).into()), (*link, &key[..]));
                assert_eq!(log.touch((*at).into()), key.len());
            });
            let first = all[all.len() - batch.len()].0;
            let in_order = log.keys_from(first.into()).map(|(_, key)| key);
            assert!(in_order.eq(batch.iter().map(Vec::as_slice).chain([&huge[..]])));
        }
        assert!(all.is_sorted_by_key(|(at, ..)| *at));
        log.expire(Seq(30), usize::MAX);
        assert_eq!(log.memory_bytes(), 0);
    }
}

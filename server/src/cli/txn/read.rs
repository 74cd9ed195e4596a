//! The keys of a script's `read`, and the rows that they mean in each table.

use client::Transaction;
use common::internal::KeyCodec;

#[derive(Clone)]
pub(super) enum Read {
    Key(Vec<u8>),
    Range(Vec<u8>, Vec<u8>),
}

impl Read {
    /// Declares it, with `prefix` before each key.
    pub(super) fn declare(&self, transaction: &mut Transaction, prefix: &[u8]) {
        let full = |key: &[u8]| [prefix, key].concat();
        match self {
            Self::Key(key) => transaction.read_point(&full(key)),
            Self::Range(begin, end) => transaction.read(&full(begin), &full(end)),
        };
    }

    /// In the stored keys of a table. `None` if it covers no row there.
    pub(super) fn in_table(&self, codec: KeyCodec<'_>) -> Option<Self> {
        if !codec.is_typed() {
            return (!self.is_inverted()).then(|| self.clone());
        }
        let (begin, end) = match self {
            Self::Key(key) => {
                return Some(Self::Key(codec.store(key.clone().into()).ok()?.to_vec()));
            }
            Self::Range(begin, end) => (begin, end),
        };
        match (codec.store_bound(begin.clone().into()), codec.store_bound(end.clone().into())) {
            (Ok(begin), Ok(end)) if begin <= end => Some(Self::Range(begin.to_vec(), end.to_vec())),
            _ if self.is_inverted() => None,
            // The range has some keys as text, which may be anywhere in the order of values.
            _ if begin.first() <= Some(&b'[') && end.first() >= Some(&b'[') => {
                Some(Self::Range(Vec::new(), vec![u8::MAX]))
            }
            _ => Some(self.clone()),
        }
    }

    /// As bytes, `[9] [10]` is inverted too.
    pub(super) fn is_inverted(&self) -> bool {
        matches!(self, Self::Range(begin, end) if begin > end)
    }

    pub(super) fn covers(&self, key: &Vec<u8>) -> bool {
        match self {
            Self::Key(read) => read == key,
            Self::Range(begin, end) => (begin..end).contains(&key),
        }
    }
}

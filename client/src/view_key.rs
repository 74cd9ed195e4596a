//! The keys of a [`View`](crate::View). Their first bytes are inline, so a search in a large view compares
//! numbers instead of following a pointer for each key.

use bytes::Bytes;
use common::StreamId;

const HEAD_BYTES: usize = 16;

/// The fields give the order by stream and then by bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) stream: StreamId,
    /// Big-endian and padded with zeros; `head_bytes` tells the padding from zeros of the key.
    head: [u64; 2],
    head_bytes: u8,
    tail: Box<[u8]>,
}

impl Key {
    pub(crate) fn new(stream: StreamId, key: &[u8]) -> Self {
        let (head, tail) = key.split_at(key.len().min(HEAD_BYTES));
        let mut padded = [0; HEAD_BYTES];
        padded[..head.len()].copy_from_slice(head);
        let number = u128::from_be_bytes(padded);
        let words = [(number >> 64) as u64, number as u64];
        Self { stream, head: words, head_bytes: head.len() as u8, tail: tail.into() }
    }

    pub(crate) fn len(&self) -> usize {
        usize::from(self.head_bytes) + self.tail.len()
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        let head = self.head.map(u64::to_be_bytes);
        [&head.as_flattened()[..self.head_bytes.into()], &self.tail].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 0, 1, 255]), 0..20)
    }

    proptest! {
        #[test]
        fn keys_keep_their_bytes_and_their_order(common in bytes(), a in bytes(), b in bytes()) {
            let (a, b) = ([&common[..], &a].concat(), [&common[..], &b].concat());
            let key = |stream, bytes| Key::new(StreamId(stream), bytes);
            prop_assert_eq!(key(1, &a).cmp(&key(1, &b)), a.cmp(&b));
            prop_assert!(key(1, &a) < key(2, &b));
            prop_assert_eq!((key(1, &a).to_bytes(), key(1, &a).len()), (a.clone().into(), a.len()));
        }
    }
}

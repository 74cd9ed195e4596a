//! A snapshot holds the files that a tree has at one time. The tree's own snapshots, by sequence number,
//! would also keep every file that is written later.

use std::ops::Range;

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Tree};
use tables::{Entries, Snapshot};

use crate::guarded;

type Values = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>>>;

/// A closure, because the type of the tree's file list is private.
struct Files(Box<dyn Fn(Range<Vec<u8>>) -> Values>);

pub(crate) fn take(tree: &AnyTree) -> Box<dyn Snapshot> {
    let files = tree.get_version_history_lock().latest_version();
    Box::new(Files(Box::new(move |keys| {
        Box::new(Tree::create_internal_range(files.clone(), &keys, SeqNo::MAX, None))
    })))
}

impl Snapshot for Files {
    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_> {
        let mut values = guarded(|| Ok(self.0(begin..end)));
        let mut next = move || {
            let values = values.as_mut().map_err(|error| error.clone())?;
            let found = guarded(|| {
                if is_reverse { values.next_back() } else { values.next() }.transpose()
            })?;
            let copy = Bytes::copy_from_slice;
            Ok(found.map(|found| (copy(&found.key.user_key), copy(&found.value))))
        };
        Box::new(std::iter::from_fn(move || next().transpose()))
    }
}

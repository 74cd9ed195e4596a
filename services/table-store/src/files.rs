//! The files that a tree has at one time. All reads use these, because the tree holds its lock while it syncs
//! a merge. Its own snapshots, by sequence number, would also keep every file that is written later.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use client::Error;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Tree};
use tables::{Entries, Snapshot};

use crate::guarded;

// Closures, because the types of the tree's file lists are private.
type Get = dyn Fn(&[u8]) -> lsm_tree::Result<Option<InternalValue>> + Send + Sync;
type Scan = dyn Fn(Range<Vec<u8>>) -> Values + Send + Sync;
type Values = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>>>;

/// Dropping the last holder of a merged file deletes it.
#[derive(Clone)]
pub(crate) struct Files {
    /// Ascends with each change of the tree.
    pub(crate) number: u64,
    pub(crate) first_level_run_count: usize,
    pub(crate) bytes: u64,
    get: Arc<Get>,
    scan: Arc<Scan>,
}

impl Files {
    /// Waits for the tree's lock.
    pub(crate) fn of(tree: &AnyTree) -> Self {
        // A job may change the tree between these, and `number` must be of the older list.
        let version = tree.current_version();
        let scanned = tree.get_version_history_lock().latest_version();
        Self {
            number: version.id(),
            first_level_run_count: version.l0().run_count(),
            bytes: version.iter_levels().map(|level| level.size()).sum(),
            // As lsm-tree's private `get_internal_entry_from_tables`, so compare them at an upgrade.
            get: Arc::new(move |key| {
                let hash = Builder::get_hash(key);
                let newest_first = version.iter_levels().flat_map(|level| level.iter());
                let mut files = newest_first.filter_map(|run| run.get_for_key(key));
                files.find_map(|file| file.get(key, SeqNo::MAX, hash).transpose()).transpose()
            }),
            scan: Arc::new(move |keys| {
                Box::new(Tree::create_internal_range(scanned.clone(), &keys, SeqNo::MAX, None))
            }),
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let found = guarded(|| (self.get)(key))?.filter(|found| !found.is_tombstone());
        Ok(found.map(|found| Bytes::copy_from_slice(&found.value)))
    }
}

impl Snapshot for Files {
    fn range(&self, begin: Vec<u8>, end: Vec<u8>, is_reverse: bool) -> Entries<'_> {
        let mut values = guarded(|| Ok((self.scan)(begin..end)));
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

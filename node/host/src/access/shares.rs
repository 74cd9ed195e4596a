//! Whose share of a budget a cursor, a group, a transactional id or a topic counts for.
//!
//! Its owner is the principal whose grant names it most exactly, so nothing has to be stored with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};

use common::retention::CURSORS_MAX;
use common::{Code, Refusal};

use super::Access;
use super::policy::Named;

/// The cursors of the ledger as of the last retention pass. Empty while no owner can be over its share.
#[derive(Debug, Default)]
pub(crate) struct CursorShares {
    by_owner: BTreeMap<Option<String>, usize>,
    free_count: usize,
}

impl Access {
    pub(super) fn owner(&self, named: Named, name: &str) -> Option<String> {
        self.read().policy.owner(named, name).map(str::to_owned)
    }

    /// Takes the number of cursors of each name.
    pub(crate) fn count_cursors(&self, consumers: impl IntoIterator<Item = (String, usize)>) {
        let mut shares = CursorShares { by_owner: BTreeMap::new(), free_count: CURSORS_MAX };
        for (name, count) in consumers {
            *shares.by_owner.entry(self.owner(Named::Cursor, &name)).or_default() += count;
            shares.free_count = shares.free_count.saturating_sub(count);
        }
        *self.0.cursor_shares.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(shares);
    }

    /// An owner may hold as many cursors as remain free.
    pub(crate) fn admit_cursors(
        &self,
        names: impl FnOnce() -> BTreeSet<String>,
    ) -> Result<(), Refusal> {
        let shares =
            Arc::clone(&self.0.cursor_shares.lock().unwrap_or_else(PoisonError::into_inner));
        if shares.by_owner.is_empty() {
            return Ok(());
        }
        let count = |name: &str| {
            shares.by_owner.get(&self.owner(Named::Cursor, name)).copied().unwrap_or(0)
        };
        let fullest = names().into_iter().map(|name| (count(&name), name)).max();
        let Some((count, name)) = fullest.filter(|(count, _)| *count >= shares.free_count) else {
            return Ok(());
        };
        let owner = self.owner(Named::Cursor, &name).unwrap_or_else(|| "nobody".to_owned());
        let detail = format!(
            "cannot create the cursor {name:?}: its owner {owner:?} has {count} cursors, and may have only \
             as many as are free, which is {}. Drop some; see `millrace cursor list`",
            shares.free_count
        );
        Err(Refusal::new(Code::LimitExceeded, detail))
    }
}

#[test]
fn the_cursors_of_one_principal_leave_room_for_those_of_another() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let policy = "[principals.any]\ncursors = ['*']\n[principals.jobs]\ncursors = ['job-*']\n\
                  [principals.shop]\ncursors = ['job-shop']\n";
    std::fs::write(&file, policy).unwrap();
    let access = Access::open(Some(file.path()), None).unwrap().unwrap();
    let admitted = || {
        ["job-new", "job-shop", "other"]
            .map(|name| access.admit_cursors(|| [name.to_owned()].into()).is_ok())
    };
    access.count_cursors(["job-1", "job-2"].map(|name| (name.to_owned(), CURSORS_MAX / 4)));
    assert_eq!(admitted(), [false, true, true]);
    access.count_cursors([("job-1".to_owned(), CURSORS_MAX / 2 - 1)]);
    assert_eq!(admitted(), [true; 3]);
}

//! Idempotency ids that need no lookup before their first commit.
//!
//! An id cannot have been used at a version that had committed before the id was generated. With that as the
//! read version, the resolvers find every later use, also one by another process.

use core::time::Duration;
use std::collections::BTreeMap;

use common::IdempotencyId;

use crate::{Database, Version, lock};

/// An older version may be outside the conflict window by the time of the commit.
const AGE_MAX: Duration = Duration::from_secs(1);
/// Beyond this, unused ids are forgotten, and so looked up.
const UNUSED_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct NewIds {
    /// The last commit of this connection, and when it was acknowledged.
    committed: Option<(Version, Duration)>,
    /// With `committed` at the time of each.
    unused: BTreeMap<IdempotencyId, (Version, Duration)>,
}

impl Database {
    /// A random id for [`RunOptions::idempotency_id`](crate::RunOptions::idempotency_id). Make it just before
    /// its commit: that then takes one round trip instead of two, if the connection has committed in the last
    /// second.
    #[must_use]
    pub fn new_idempotency_id(&self) -> [u8; 16] {
        let id = lock(&self.0.rng).bytes16();
        lock(&self.0.new_ids).add(IdempotencyId(id));
        id
    }
}

impl NewIds {
    /// The last commit, unless it was acknowledged before `since`.
    pub(crate) fn committed_since(&self, since: Duration) -> Option<Version> {
        self.committed.filter(|(_, at)| *at >= since).map(|(version, _)| version)
    }

    fn add(&mut self, id: IdempotencyId) {
        if self.unused.len() == UNUSED_MAX {
            self.unused.clear();
        }
        self.unused.extend(self.committed.map(|committed| (id, committed)));
    }

    pub(super) const fn note_commit(&mut self, version: Version, now: Duration) {
        self.committed = Some((version, now));
    }

    /// A recent version through which the id is unused, for its first commit.
    pub(super) fn take(&mut self, id: IdempotencyId, now: Duration) -> Option<Version> {
        let (version, at) = self.unused.remove(&id)?;
        (now < at + AGE_MAX).then_some(version)
    }
}

#[test]
fn an_id_is_unused_only_once_and_through_a_recent_commit_before_it_was_made() {
    let (mut ids, at) = (NewIds::default(), Duration::from_millis);
    let [early, new, late] = [1, 2, 3].map(|byte| IdempotencyId([byte; 16]));
    ids.add(early);
    ids.note_commit(Version(5), at(0));
    ids.add(new);
    ids.add(late);
    ids.note_commit(Version(6), at(900));
    let taken =
        [(early, 901), (new, 901), (new, 902), (late, 1000)].map(|(id, ms)| ids.take(id, at(ms)));
    assert_eq!(taken, [None, Some(Version(5)), None, None]);
}

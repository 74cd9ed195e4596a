//! Where a consumer is in its streams.
//!
//! A consumer that starts from a stream's snapshot has its cursor at the snapshot's end, and a second one
//! before the snapshot's chunks. That *snapshot cursor* retains them, and holds the checkpoint until one
//! reaches the snapshot's end. See [`Cursor::on_snapshot`].

use std::collections::BTreeMap;

use common::retention::Cursor;

use super::follower::Starts;
use crate::{StreamId, Version};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SnapshotCursor {
    /// See [`Snapshot::position`](client::snapshot::Snapshot::position).
    pub(super) position: (StreamId, Version),
    /// The snapshot's records through this version are not delivered again.
    pub(super) checkpoint: Version,
}

impl SnapshotCursor {
    pub(super) const fn new(position: (StreamId, Version)) -> Self {
        Self { position, checkpoint: Version::ZERO }
    }

    pub(super) const fn decode(store: StreamId, cursor: &Cursor) -> Self {
        Self { position: (store, cursor.through), checkpoint: cursor.snapshot_checkpoint() }
    }

    pub(super) const fn encode(self) -> Cursor {
        Cursor::on_snapshot(self.position.1, self.checkpoint)
    }
}

#[derive(Default)]
pub(super) struct Positions {
    pub(super) starts: Starts,
    pub(super) snapshots: BTreeMap<StreamId, SnapshotCursor>,
    /// The streams whose cursors began after trimmed records, and have not advanced since.
    pub(super) trimmed_streams: Vec<StreamId>,
    /// Some starts are earlier than this only to give their tables' rows at it.
    pub(super) rows_at: Version,
}

impl Positions {
    /// Moves the starts that are not after `version` to it.
    pub(super) fn skip_through(&mut self, version: Version) {
        self.snapshots.retain(|stream, _| self.starts[stream] > version);
        self.snapshots.values_mut().for_each(|of| of.checkpoint = version.max(of.checkpoint));
        self.starts.values_mut().for_each(|start| *start = version.max(*start));
    }

    /// Versions through this one may be partial.
    pub(super) fn whole_after(&self) -> Option<Version> {
        let starts = self.starts.range(StreamId::FIRST_USER..).map(|(_, start)| *start);
        starts.max().map(|latest| latest.max(self.rows_at))
    }

    /// For each stream, the last version that is not delivered, from its snapshot or otherwise.
    pub(super) fn checkpoints(&self) -> Starts {
        let mut checkpoints = self.starts.clone();
        checkpoints.extend(self.snapshots.iter().map(|(stream, of)| (*stream, of.checkpoint)));
        checkpoints
    }

    /// The ids, starts and snapshots of the streams that are not read from their creation.
    pub(super) fn numbers(&self) -> Vec<u64> {
        let later = self.starts.iter().filter(|(_, start)| **start > Version::ZERO);
        let snapshot = |stream| {
            self.snapshots.get(stream).map_or([0; 2], |of| [of.position.1.0, of.checkpoint.0])
        };
        later
            .flat_map(|(stream, start)| [[stream.0, start.0], snapshot(stream)])
            .flatten()
            .collect()
    }
}

#[test]
fn the_format_of_a_snapshot_cursor_is_frozen() {
    use common::WallTime;
    use common::retention::Expiry;
    for (checkpoint, lease_ms) in [(0, 0), (7, 0x8000_0000_0000_0007)] {
        let cursor = SnapshotCursor {
            position: (StreamId(17), Version(9)),
            checkpoint: Version(checkpoint),
        };
        let stored =
            Cursor { through: Version(9), lease_ms, expiry: Expiry::Hold, renewed: WallTime(0) };
        assert_eq!(
            (cursor.encode(), SnapshotCursor::decode(StreamId(17), &stored)),
            (stored, cursor)
        );
        assert_eq!(stored.overdue_ms(WallTime(u64::MAX)), None);
    }
}

//! Keeps tables compacted. The nodes share the work; two that compact one table only waste it.
//!
//! A table gets a new snapshot once the records after the last one are as large as it is, so opening it reads
//! about twice its live data, unless it is large and busy. A large table gets none while that would free
//! little. The trim follows later, so that readers near the end need not reload.

use core::time::Duration;
use std::collections::BTreeMap;

use common::ages::VersionAges;
use common::internal::Selector;
use common::{Code, NodeId, Offset, StreamId, Version};

use super::Compaction;
use super::partitions::TemporaryDirectory;
use super::progress::{Duty, Pass, Progress};
use super::space::LogSpace;
use crate::Error;
use crate::handle::SessionHandle;

/// Settings, and what is known of each table.
#[derive(Debug)]
pub struct TableCompactor {
    /// Fewer new bytes than this never cause a snapshot. Default: 256 KiB.
    pub dirty_bytes_min: u64,
    /// Every record stays in the stream for at least this long. Default: a minute.
    pub trim_delay: Duration,
    /// How long snapshots keep deletes at least, for Kafka consumers in the middle of one. Default: an hour.
    pub tombstone_retention: Duration,
    /// A table is also compacted once a record has been outside its snapshot for this long, so that replaced
    /// values leave a quiet one. A table of N times 16 MiB waits N times as long, up to 24. Default: none.
    #[doc(hidden)]
    pub lag_max: Option<Duration>,
    /// A larger table gets a snapshot only if that frees space. Default: 4 MiB.
    #[doc(hidden)]
    pub unestimated_bytes_max: u64,
    /// See [`Compaction::temporary_directory`].
    #[doc(hidden)]
    pub temporary_directory: Option<TemporaryDirectory>,
    /// The caller keeps it current. Default: unlimited.
    #[doc(hidden)]
    pub space: LogSpace,
    /// Default: all tables.
    #[doc(hidden)]
    pub share: Option<CompactionShare>,
    tables: BTreeMap<StreamId, Progress>,
}

/// A node compacts the tables whose first server it is, while their snapshots have ample disk space.
#[derive(Clone, Copy, Debug)]
pub struct CompactionShare {
    /// The node that runs the compactor.
    pub node: NodeId,
    /// Whether it takes all other compactions. Only one node does, because they must share the space.
    pub is_coordinator: bool,
}

impl Default for TableCompactor {
    fn default() -> Self {
        Self {
            dirty_bytes_min: 256 << 10,
            trim_delay: Duration::from_mins(1),
            tombstone_retention: Duration::from_hours(1),
            lag_max: None,
            unestimated_bytes_max: 4 << 20,
            temporary_directory: None,
            space: LogSpace::default(),
            share: None,
            tables: BTreeMap::new(),
        }
    }
}

impl TableCompactor {
    /// Compacts and trims the tables that are due, and returns those that failed.
    ///
    /// # Errors
    /// If the tables cannot be listed.
    pub async fn pass(
        &mut self,
        handle: &SessionHandle,
        ages: &VersionAges,
    ) -> Result<Vec<(StreamId, Error)>, Error> {
        self.pass_for_readers(handle, ages, |_| None).await
    }

    /// Like [`TableCompactor::pass`], but keeps the deletes that a reader at `reader_offset` has not read.
    ///
    /// # Errors
    /// If the tables cannot be listed.
    pub async fn pass_for_readers(
        &mut self,
        handle: &SessionHandle,
        ages: &VersionAges,
        reader_offset: impl Fn(StreamId) -> Option<Offset>,
    ) -> Result<Vec<(StreamId, Error)>, Error> {
        self.pass_deferring(handle, ages, reader_offset, |_, _, _| Ok(false)).await
    }

    /// Like [`TableCompactor::pass_for_readers`], but offers each compaction to `defer` with its input bytes.
    /// That returns whether it runs elsewhere, or how it has failed there.
    #[doc(hidden)]
    pub async fn pass_deferring(
        &mut self,
        handle: &SessionHandle,
        ages: &VersionAges,
        reader_offset: impl Fn(StreamId) -> Option<Offset>,
        mut defer: impl FnMut(StreamId, u64, &Compaction) -> Result<bool, Error>,
    ) -> Result<Vec<(StreamId, Error)>, Error> {
        let duties = self.duties(handle).await?;
        let tables = Vec::from_iter(duties.keys().copied());
        self.tables.retain(|table, _| duties.contains_key(table));
        let knobs = handle.with(|_, cx| cx.knobs.clone()).await?;
        let settings = Compaction {
            trim_through: ages.older_than(self.trim_delay),
            tombstones_through: ages.older_than(self.tombstone_retention),
            temporary_directory: self.temporary_directory.clone(),
            ..Compaction::within(&knobs)
        };
        let mut pass = Pass {
            handle,
            settings,
            dirty_bytes_min: self.dirty_bytes_min,
            unestimated_bytes_max: self.unestimated_bytes_max,
            estimate_count: self.tables.values().filter(|of| of.is_estimating).count() as u64,
            logs: &self.space,
            reserved_bytes: self.tables.values().map(Progress::reserved_bytes).sum(),
        };
        let mut failed = Vec::new();
        for some in tables.chunks(knobs.pull_streams_max as usize) {
            for state in handle.describe_at(some.to_vec(), Version::ZERO).await? {
                let progress = self.tables.entry(state.stream).or_default();
                progress.set_duty(duties[&state.stream]);
                progress.reader_offset = reader_offset(state.stream);
                if let Some(lag_max) = self.lag_max {
                    progress.note_lag(&state, ages, lag_max);
                }
                pass.reserved_bytes -= progress.reserved_bytes();
                if let Err(error) = progress.advance(&pass, &state, &mut defer).await {
                    progress.note_failure(&error);
                    // The table may have been deleted during the pass.
                    let check = match error.code() {
                        Code::UnknownStream => handle.check_not_deleted(vec![state.stream]).await,
                        _ => Ok(()),
                    };
                    match check {
                        Err(deleted) if deleted.code() == Code::UnknownStream => {}
                        check => failed.push((state.stream, check.err().unwrap_or(error))),
                    }
                }
                pass.reserved_bytes += progress.reserved_bytes();
            }
        }
        Ok(failed)
    }

    async fn duties(&self, handle: &SessionHandle) -> Result<BTreeMap<StreamId, Duty>, Error> {
        let catalog = handle.look_up(vec![Selector::Tables]).await?;
        let Some(CompactionShare { node, is_coordinator }) = self.share else {
            return Ok(catalog.tables().map(|table| (table, Duty::All)).collect());
        };
        let compactors = self.space.compactors.clone();
        let duties = handle.with(move |session, _| {
            let duty = |table| match (session.first_table_server(table), is_coordinator) {
                (Some(server), true) if server != node && compactors.contains(&server) => {
                    Some(Duty::IfShort)
                }
                (_, true) => Some(Duty::All),
                (server, false) => (server == Some(node)).then_some(Duty::IfAmple),
            };
            catalog.tables().filter_map(|table| Some((table, duty(table)?))).collect()
        });
        duties.await
    }

    /// The [cost](common::table::write_cost) of what a table's compaction would have read in the last pass.
    #[doc(hidden)]
    #[must_use]
    pub fn input_cost(&self, table: StreamId) -> Option<u64> {
        Some(self.tables.get(&table)?.input_cost)
    }

    /// The tables that must not grow, or their compaction may never fit.
    #[doc(hidden)]
    pub fn full_tables(&self) -> impl Iterator<Item = StreamId> {
        let is_full = |of: &Progress| of.is_full && of.duty != Duty::IfAmple;
        self.tables.iter().filter(move |(_, progress)| is_full(progress)).map(|(table, _)| *table)
    }
}

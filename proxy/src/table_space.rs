//! Admission control for tables on short disks. A table shrinks only by writing: deletes, then a snapshot.
//!
//! - A full log admits those writes into the rest of its last segment, but never into its reserve.
//! - A table that is about to outgrow the space for its next snapshot takes only deletes.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use common::catalog::{API_OUTCOMES, Catalog, Kind, owner_of};
use common::disk::PAGE_BYTES;
use common::internal::NewStream;
use common::internal::change::Change;
use common::message::{CommitRequest, LogState};
use common::record::borrowed_records;
use common::{NodeId, StreamId, Time};

use crate::Proxy;

/// A report may lack the commits of this long before it.
const REPORT_LAG: Duration = Duration::from_secs(3);

/// Free space from the nodes' statuses.
#[derive(Clone, Debug, Default)]
pub struct SpaceReport {
    /// Writable bytes by log server.
    pub full_logs: BTreeMap<NodeId, u64>,
    /// Their compaction is due, and may not fit.
    pub full_tables: BTreeSet<StreamId>,
    /// The [cost](common::table::write_cost) that each table with a lagging server may take in a second.
    pub table_rates: BTreeMap<StreamId, u64>,
}

impl SpaceReport {
    /// Each table gets the lowest rate that a server has asked for.
    pub fn of_table_rates(rates: impl IntoIterator<Item = (StreamId, u64)>) -> Self {
        let mut report = Self::default();
        for (table, rate) in rates {
            let lowest = report.table_rates.entry(table).or_insert(rate);
            *lowest = rate.min(*lowest);
        }
        report
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TableSpace {
    report: SpaceReport,
    /// The requests that full logs have admitted and the report may lack.
    admitted: VecDeque<(Time, u64)>,
    admitted_bytes: u64,
}

impl Proxy {
    #[doc(hidden)]
    pub fn report_space(&mut self, now: Time, report: SpaceReport) {
        self.throttles.set_rates(now, &report.table_rates, self.plan.proxies.len() as u64);
        let space = &mut self.table_space;
        space.report = report;
        while let Some((_, bytes)) = space.admitted.pop_front_if(|of| of.0.plus(REPORT_LAG) < now) {
            space.admitted_bytes -= bytes;
        }
    }

    /// Whether a request, not yet validated, serves to shrink tables and fits all full logs.
    pub(crate) fn shrinks_tables(&self, request: &CommitRequest) -> bool {
        let (space, catalog) = (&self.table_space, self.catalog.get());
        // The other proxies may have admitted as much.
        let bytes = space.admitted_bytes * self.plan.proxies.len() as u64 + stored_bytes(request);
        let mut full = self.log_servers.iter().filter(|server| server.state == LogState::Full);
        if full.any(|server| space.report.full_logs.get(&server.endpoint.node) < Some(&bytes)) {
            return false;
        }
        if let Some(new) = NewStream::from_request(request) {
            return supports_tables(catalog, &new.name);
        }
        let is_ordinary = |id| catalog.name(id).is_none_or(|name| !supports_tables(catalog, name));
        let is_table = |id| catalog.kind(id) == Some(Kind::Table);
        !request.sections.is_empty()
            && request.sections.iter().all(|of| is_table(of.stream) || !is_ordinary(of.stream))
            && first_growing(request, is_ordinary).is_none()
    }

    /// A table without space to which the request adds rows.
    pub(crate) fn full_table(&self, request: &CommitRequest) -> Option<StreamId> {
        let full = &self.table_space.report.full_tables;
        // A delete may have a request id.
        first_growing(request, |id| {
            full.contains(&id) && self.catalog.get().name(id).is_some_and(|of| of != API_OUTCOMES)
        })
    }
}

impl TableSpace {
    pub(crate) fn count(&mut self, now: Time, request: &CommitRequest) {
        self.admitted.push_back((now, stored_bytes(request)));
        self.admitted_bytes += stored_bytes(request);
    }
}

/// Whether it is a table's snapshot or setting, or has the outcomes of requests.
fn supports_tables(catalog: &Catalog, name: &str) -> bool {
    name == API_OUTCOMES || owner_of(name).and_then(|id| catalog.kind(id)) == Some(Kind::Table)
}

/// The first selected stream that gets anything but deletes.
fn first_growing(request: &CommitRequest, selects: impl Fn(StreamId) -> bool) -> Option<StreamId> {
    let mut end = 0;
    let found = request.sections.iter().find(|section| {
        let start = end;
        end += section.bytes as usize;
        selects(section.stream)
            && request.payload.slice(start, section.bytes as usize).is_none_or(|bytes| {
                !borrowed_records(&bytes)
                    .all(|record| record.is_ok_and(|of| Change::of(&of).is_removal()))
            })
    });
    found.map(|section| section.stream)
}

/// A lone commit is padded to a page.
fn stored_bytes(request: &CommitRequest) -> u64 {
    request.payload.len() as u64 + PAGE_BYTES
}

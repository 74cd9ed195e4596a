//! Carries the table servers' lags to the nodes, as their statuses would.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use ::tables::Lag;
use common::NodeId;
use node::internal::SpaceReport;

/// The latest lags of each server that has had any.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableLags(Arc<Mutex<BTreeMap<NodeId, Vec<Lag>>>>);

/// Clears a server's lags when its process ends.
pub(crate) struct Reporting(pub(crate) TableLags, pub(crate) NodeId);

impl TableLags {
    pub(crate) fn set(&self, server: NodeId, lags: Vec<Lag>) {
        let mut all = self.0.lock().expect("a run has one thread");
        if !lags.is_empty() || all.contains_key(&server) {
            all.insert(server, lags);
        }
    }

    /// `None` until a table has lagged.
    pub(crate) fn report(&self) -> Option<SpaceReport> {
        let all = self.0.lock().expect("a run has one thread");
        let rates = all.values().flatten().map(|lag| (lag.table, lag.rate_max));
        (!all.is_empty()).then(|| SpaceReport::of_table_rates(rates))
    }
}

impl Drop for Reporting {
    fn drop(&mut self) {
        self.0.set(self.1, Vec::new());
    }
}

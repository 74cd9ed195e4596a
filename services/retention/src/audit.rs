//! The retention enforcer's work on the audit stream: trims it, and notices nodes that audit differently.
//!
//! Every node that writes audit records trims by its own size limit and the cluster's age limit.
//! A node without `--audit` never trims, so a
//! forgotten option loses no records.

use std::time::Duration;

use anyhow::{Context as _, Result};
use common::ages::VersionAges;
use common::message::{ClusterView, Place, StreamState};
use common::{Epoch, Knobs, NodeId, StreamId, Version};

use crate::context::Context;

/// Settings, and state between passes.
#[derive(Clone, Debug)]
pub(crate) struct AuditRetention {
    node: NodeId,
    is_on: bool,
    bytes_max: u64,
    differs: bool,
    /// The epoch and read version of the last pass.
    last_seen: (Epoch, Version),
}

impl AuditRetention {
    pub(crate) const fn new(node: NodeId, knobs: &Knobs) -> Self {
        Self {
            node,
            is_on: knobs.audit != 0,
            bytes_max: knobs.audit_bytes_max,
            differs: false,
            last_seen: (Epoch::ZERO, Version::ZERO),
        }
    }

    /// Whether the last pass found that the proxies do not audit as this node would.
    pub(crate) const fn differs(&self) -> bool {
        self.differs
    }

    /// `committed` is a read version that was obtained after `view`. `floor` is the highest of any stream.
    pub(crate) async fn pass(
        &mut self,
        cx: Context<'_>,
        (view, committed): (&ClusterView, Version),
        floor: Version,
        ages: &VersionAges,
    ) -> Result<()> {
        let states = cx.session.describe_at(vec![StreamId::AUDIT], committed).await?;
        let state = *states.first().context("the audit stream was not described")?;
        let is_epoch_audited = state.last_version > view.recovery_version;
        // An epoch's first version has no record, so it takes a second one to tell that audit is off.
        let (epoch, version) = std::mem::replace(&mut self.last_seen, (view.epoch, committed));
        if is_epoch_audited || (epoch == view.epoch && version < committed) {
            self.compare(is_epoch_audited);
        }
        if !self.is_on || !view.proxies.iter().any(|proxy| proxy.node == self.node) {
            return Ok(());
        }
        let mut through = Version::ZERO;
        if let Some(age_ms) = cx.host.audit_age_ms().filter(|ms| *ms < u64::MAX) {
            through = ages.older_than(Duration::from_millis(age_ms));
        }
        if self.bytes_max > 0 && state.bytes > self.bytes_max {
            let place = Place::Bytes(self.bytes_max);
            through = through.max(cx.session.locate(StreamId::AUDIT, place).await?.0);
        }
        // Audit records share segments with all streams, and would keep other trims from freeing space.
        if floor > through.max(state.trimmed_through) && is_disk_full(cx, state).await? {
            tracing::warn!(
                target: "millrace_host::host::audit",
                code = "audit_trimmed_early",
                "a disk is full: trimming the audit stream through {floor}, like other streams"
            );
            through = floor;
        }
        if through > state.trimmed_through && state.bytes > 0 {
            cx.session.trim_audit(through).await.context("trimming the audit stream")?;
        }
        Ok(())
    }

    fn compare(&mut self, is_epoch_audited: bool) {
        let differs = is_epoch_audited != self.is_on;
        if differs && !self.differs {
            let (here, proxies) = if self.is_on {
                ("on", "no proxy has it on")
            } else {
                ("off", "a proxy has it on")
            };
            tracing::warn!(
                target: "millrace_host::host::audit",
                code = "audit_differs",
                "--audit is {here} on this node, but {proxies}; it must be the same on all nodes"
            );
        }
        self.differs = differs;
    }
}

/// By the latest record: proxies know the state of every log server.
async fn is_disk_full(cx: Context<'_>, state: StreamState) -> Result<bool> {
    if state.last_version <= state.trimmed_through {
        return Ok(false);
    }
    let runs = cx.session.runs_at(StreamId::AUDIT, state.last_version).await?;
    let Some(record) = runs.iter().flat_map(|run| run.records()).next() else { return Ok(false) };
    Ok(audit::Batch::decode(state.last_version.0, record?.1.value)?.is_disk_full)
}

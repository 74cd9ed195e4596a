//! A client that reads the audit stream at the end of a run and verifies it (I19).
//!
//! The draw has a random stream of its own, so a seed without audit runs as if there were no such feature.

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::rc::Rc;

use audit::{Batch, GapReason, Report, Verifier};
use client::handle::SessionHandle;
use client::{AuditItem, Error};
use common::message::Place;
use common::{Code, Knobs, NodeId, Peer, Prng, StreamId, Version};

use crate::oracle::{Oracles, Violation, demand};
use crate::random::Randomness;
use crate::tasks::Tasks;
use crate::workload::FIRST_CLIENT;

/// The auditor's process. Faults that name a process spare it.
pub(crate) const AUDITOR: NodeId = NodeId(FIRST_CLIENT + 90);
const PAUSE: Duration = Duration::from_millis(200);
/// What an auditor that trims leaves.
const KEPT_BYTES: u64 = 16 << 10;

/// How a seed audits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Audit {
    /// All nodes do.
    On,
    /// All nodes do, and the stream is trimmed meanwhile.
    Trimmed,
    /// Each start of a node turns it on or off.
    Mixed,
}

impl Audit {
    pub(crate) fn draw(randomness: Randomness) -> Option<Self> {
        match randomness.stream("swarm audit", 0).below(20) {
            0..3 => Some(Self::On),
            3 => Some(Self::Trimmed),
            4 => Some(Self::Mixed),
            _ => None,
        }
    }
}

/// What the auditor's process and the run share.
#[derive(Debug)]
pub(crate) struct Auditor {
    mode: Audit,
    /// The workload has ended.
    pub(crate) is_due: Cell<bool>,
    result: RefCell<Option<Result<Report, Error>>>,
}

impl Auditor {
    pub(crate) fn new(mode: Audit) -> Rc<Self> {
        let (is_due, result) = Default::default();
        Rc::new(Self { mode, is_due, result })
    }

    /// Sets the knobs of a node's incarnation.
    pub(crate) fn configure(&self, node: Peer, knobs: &mut Knobs) {
        let is_off =
            self.mode == Audit::Mixed && (node.node.0 + node.incarnation.0).is_multiple_of(3);
        knobs.audit = u64::from(!is_off);
    }

    pub(crate) fn start_process(self: Rc<Self>, rng: &mut Prng) -> Tasks {
        let (tasks, session) = Tasks::new(rng);
        let executor = tasks.executor.clone();
        tasks.executor.spawn(Box::pin(async move {
            while !self.is_due.get() {
                if self.mode == Audit::Trimmed {
                    // Faults make it fail; the next round tries again.
                    let _failed = trim(&session).await;
                }
                executor.sleep(PAUSE).await;
            }
            let result = loop {
                match verify(&session).await {
                    Err(error) if error.is_retryable() => executor.sleep(PAUSE).await,
                    result => break result,
                }
            };
            self.result.replace(Some(result));
        }));
        tasks
    }

    pub(crate) fn is_done(&self) -> bool {
        self.result.borrow().is_some()
    }

    /// Judges the verifier's report. `acknowledged` commits preceded the verification.
    pub(crate) fn judge(&self, oracles: &Oracles, acknowledged: u64) -> Result<Report, Violation> {
        let result = self.result.take().expect("the auditor is done");
        let report =
            result.map_err(|error| Violation { rule: "audit.read", detail: error.to_string() })?;
        demand!("I19.mismatch", report.mismatches == 0, "{:?}", report.first_mismatches[0]);
        for gap in &report.first_gaps {
            let is_explained = match gap.reason {
                GapReason::Trimmed => self.mode == Audit::Trimmed,
                GapReason::AuditOff | GapReason::AuditDiffers if self.mode == Audit::Mixed => true,
                GapReason::AuditOff => {
                    oracles.has_only_recoveries(Version(gap.after), Version(gap.through))
                }
                reason => reason != GapReason::AuditDiffers,
            };
            demand!("audit.gap", is_explained, "{gap:?}");
        }
        demand!(
            "audit.count",
            self.mode != Audit::On || report.committed + report.unchecked >= acknowledged,
            "{acknowledged} commits were acknowledged: {report:?}"
        );
        Ok(report)
    }
}

async fn trim(session: &SessionHandle) -> Result<(), Error> {
    let (through, _) = session.locate(StreamId::AUDIT, Place::Bytes(KEPT_BYTES)).await?;
    session.trim_audit(through).await.map(drop)
}

async fn verify(session: &SessionHandle) -> Result<Report, Error> {
    let committed = session.read_version().await?;
    let mut verifier = Verifier::new(0, committed.0);
    let visit = |item: AuditItem<'_>| match item {
        AuditItem::Trimmed(version) => {
            verifier.skip_trimmed(version.0);
            Ok(())
        }
        AuditItem::Record(version, value) => Batch::decode(version.0, value)
            .and_then(|batch| verifier.check(&batch, |_| {}))
            .map_err(|error| Error::new(Code::Corrupt, error.to_string())),
    };
    session.read_audit((Version::ZERO, committed), committed, visit).await?;
    Ok(verifier.finish())
}

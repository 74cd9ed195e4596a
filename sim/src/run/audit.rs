//! A quarter of the seeds turn audit on, and end with the verifier judging their log.

use super::{LIVENESS_MS, Run};
use crate::auditor::{AUDITOR, Audit, Auditor};
use crate::oracle::Violation;
use crate::random::Randomness;

impl Run {
    /// Comes before the nodes start, because the auditor sets their knobs.
    pub(super) fn start_audit(&mut self) {
        let Some(mode) = Audit::draw(Randomness::new(self.config.seed)) else { return };
        self.world.say(|| format!("audit: {mode:?}"));
        self.shared.borrow_mut().auditor = Some(Auditor::new(mode));
        self.world.start(AUDITOR);
    }

    pub(super) fn verify_audit(&mut self) -> Result<(), Violation> {
        let Some(auditor) = self.shared.borrow().auditor.clone() else { return Ok(()) };
        let acknowledged = self.oracles.acknowledged_count();
        auditor.is_due.set(true);
        self.until("the audit", LIVENESS_MS, |_| auditor.is_done())?;
        let report = auditor.judge(&self.oracles, acknowledged)?;
        self.struck.extend([
            ("audit.committed", report.committed),
            ("audit.conflicts", report.conflicts),
            ("audit.too_old", report.too_old),
            ("audit.refused", report.refused),
            ("audit.false_conflicts", report.false_conflicts),
            ("audit.unchecked", report.unchecked),
        ]);
        Ok(())
    }
}

//! Counts and logs the notes of the roles.

use common::{Endpoint, Note};
use status::Status;

/// Counts of what happened since the process started.
#[derive(Debug, Default)]
pub(super) struct Meters {
    conflicts: u64,
    versions: u64,
    refusals: u64,
    delivered: u64,
    commit_groups: u64,
}

impl Meters {
    pub(super) fn report(&self, status: &mut Status) {
        status.counters.conflicts = self.conflicts;
        status.counters.versions = self.versions;
        status.counters.refusals = self.refusals;
        status.counters.pulls_delivered = self.delivered;
        status.disk.log.commit_groups = self.commit_groups;
    }

    pub(super) fn count(&mut self, by: Endpoint, note: &Note) {
        match note {
            Note::Decided { refused, .. } => self.conflicts += u64::from(*refused),
            Note::Assigned { .. } => self.versions += 1,
            Note::Refused { .. } => self.refusals += 1,
            Note::Delivered { .. } => self.delivered += 1,
            // Exactly one for each flush that made versions durable.
            Note::Durable { .. } => self.commit_groups += 1,
            Note::Phase { epoch, name } => tracing::info!(%epoch, phase = name, "recovery"),
            Note::RecoveryVersion { epoch, recovery_version, first_version } => {
                tracing::info!(%epoch, %recovery_version, %first_version, "recovery version fixed");
            }
            Note::Opened { durable, torn_frames, segments } => {
                tracing::info!(%durable, torn_frames, segments, "the log is open");
            }
            Note::Mended { stream, version, from } => {
                tracing::info!(%stream, %version, %from, "a damaged block was repaired");
            }
            Note::Scrubbed { blocks, damaged } => {
                tracing::info!(blocks, damaged, "the log was read through");
            }
            Note::RoleChanged { role, epoch, began } => tracing::debug!(?role, %epoch, began),
            Note::Serving { epoch } => tracing::info!(%epoch, ?by, "serving"),
            _ => {}
        }
    }
}

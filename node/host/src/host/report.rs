//! Counts and logs the notes of the roles.

use std::time::{Duration, Instant};

use common::{Endpoint, Note};
use status::Status;

const STEP_PERIOD: Duration = Duration::from_secs(60);

/// Counts of what happened since the process started.
#[derive(Debug, Default)]
pub(super) struct Meters {
    /// The longest steps of the last period and of the current one, and when that began.
    longest_steps: ([Duration; 2], Option<Instant>),
    conflicts: u64,
    versions: u64,
    refusals: u64,
    delivered: u64,
    commit_groups: u64,
}

impl Meters {
    pub(super) fn report(&self, status: &mut Status) {
        status.longest_step_us =
            self.longest_steps.0[0].max(self.longest_steps.0[1]).as_micros() as u64;
        status.counters.conflicts = self.conflicts;
        status.counters.versions = self.versions;
        status.counters.refusals = self.refusals;
        status.counters.pulls_delivered = self.delivered;
        status.disk.log.commit_groups = self.commit_groups;
    }

    /// A step is one turn of the main thread's loop.
    pub(super) fn note_step(&mut self, now: Instant, took: Duration) {
        let ([last, current], began) = &mut self.longest_steps;
        if began.is_none_or(|began| now - began >= STEP_PERIOD) {
            *began = Some(now);
            *last = std::mem::take(current);
        }
        *current = took.max(*current);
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

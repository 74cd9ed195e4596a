//! Estimates the newest version at the time of a call, which may have waited since.

use core::time::Duration;

use common::{Cx, Epoch, FENCE_JUMP_VERSIONS, Time, Version};

/// A version that was learned less than this long ago counts as the newest.
const RECENT: Duration = Duration::from_secs(1);

/// The session's time, epoch and highest known version when a call was made.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallStart {
    pub(super) at: Time,
    /// Zero before the first connection.
    epoch: Epoch,
    seen: Version,
    is_recent: bool,
}

impl CallStart {
    /// `newest` is the newest version that is known to be durable, and when that became known.
    pub(super) fn new(
        now: Time,
        epoch: Epoch,
        seen: Version,
        newest: Option<(Version, Time)>,
    ) -> Self {
        let is_recent = newest.is_some_and(|(_, since)| now.since(since) < RECENT);
        Self { at: now, epoch, seen, is_recent }
    }

    /// Estimates the newest version at the time of the call. The last version that an idle session saw may be
    /// far older, so in that case this counts back from `newest`, a version of `epoch`.
    pub(super) fn version(self, cx: &Cx<'_>, epoch: Epoch, newest: Version) -> Version {
        if self.is_recent {
            return self.seen.min(newest);
        }
        let waited_ms = cx.now.since(self.at).as_millis() as u64;
        let recovery_count =
            if self.epoch == Epoch::ZERO { 0 } else { epoch.0.saturating_sub(self.epoch.0) };
        let counted_back = newest
            .minus_saturating(waited_ms.saturating_mul(cx.knobs.versions_per_second) / 1000)
            .minus_saturating(recovery_count.saturating_mul(FENCE_JUMP_VERSIONS));
        counted_back.max(self.seen).min(newest)
    }
}

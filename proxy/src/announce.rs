//! Tells log servers the known committed version after a burst, when no push is about to carry it.
//!
//! A log server with readers is told at once. The others wait for the next push, or for a short timer.

use core::time::Duration;

use common::message::Announce;
use common::{Cx, Version};

use crate::{ANNOUNCE, Proxy};

/// A deferred announcement is sent after one to two such periods.
const DEFERRAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Default)]
pub(crate) struct Announcements {
    /// The last version that ended a burst. It stays due if the next batch stalls before its push.
    due: Version,
    /// While the timer is armed: the version that was due then.
    deferred: Option<Version>,
}

impl Proxy {
    pub(crate) fn announce_ready(&mut self, cx: &mut Cx<'_>) {
        let Announcements { due, deferred } = &mut self.announcements;
        if self.batches.is_empty() && self.gathering.transactions.is_empty() {
            *due = self.replied;
        }
        let known_committed = self.known_committed;
        for server in self.log_servers.iter_mut().filter(|server| server.announced < *due) {
            if server.wants_announce {
                server.announced = known_committed;
                cx.send(server.endpoint, self.plan.epoch, Announce { known_committed });
            } else if deferred.is_none() {
                *deferred = Some(*due);
                cx.arm_after(ANNOUNCE, DEFERRAL);
            }
        }
    }

    pub(crate) fn handle_announce_timer(&mut self) {
        if self.announcements.deferred.take() == Some(self.announcements.due) {
            self.log_servers.iter_mut().for_each(|server| server.wants_announce = true);
        }
    }
}

//! Starts and stops the nodes' [services](crate::services), and passes messages between them and their nodes.

use core::time::Duration;

use common::wire::Envelope;
use common::{Epoch, Note, Role, Version};
use retention::Settings;

use super::Run;
use crate::disk::Crash;
use crate::oracle::Violation;
use crate::services::service_of;
use crate::tasks::WAKE;
use crate::workload::FIRST_CLIENT;
use crate::world::Happened;

impl Run {
    /// Call it before the nodes start. It keeps settings that the run has already.
    pub(super) fn enforce_retention(&self, interval: Duration) {
        self.services.settings.get_or_init(|| Settings::new(interval, self.config.knobs.clone()));
    }

    /// Called after every event of the world.
    pub(super) fn step_services(&mut self) {
        if let Some(promises) = self.services.promises.get() {
            promises.now.set(self.world.now());
        }
        let lookups =
            core::mem::take(&mut *self.services.inbox.lock().expect("a run has one thread"));
        for (node, lookup) in lookups {
            self.world.start_if_down(service_of(node));
            self.services.submit(node, lookup);
            self.world.fire(service_of(node), WAKE);
        }
        for (node, to, message) in self.services.responses.take() {
            if let Some(from) = self.world.live(node).map(|peer| peer.endpoint(Role::Node)) {
                self.world.send(Envelope { from, to, epoch: Epoch::ZERO, message });
            }
        }
    }

    pub(super) fn watch_services(&mut self, happened: &Happened) -> Result<(), Violation> {
        match happened {
            Happened::Began(peer)
                if peer.node.0 < FIRST_CLIENT && self.services.settings.get().is_some() =>
            {
                self.world.start_if_down(service_of(peer.node));
            }
            Happened::Crashed(peer, _)
                if peer.node.0 < FIRST_CLIENT && self.world.knows(service_of(peer.node)) =>
            {
                self.world.crash(service_of(peer.node), Crash::Kill);
            }
            // The highest version stands for a stream that has moved away.
            Happened::Note(_, Note::Trimmed { stream, through, .. }) if *through < Version::MAX => {
                if let Some(promises) = self.services.promises.get()
                    && let Some(probe) = promises.judge_trim(*stream, *through)?
                {
                    self.count(probe);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

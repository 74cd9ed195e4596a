//! Runs in which the register is restored from an old backup.
//!
//! Leaders must halt with `register_behind` before they truncate a log; an operator then restores the newest
//! value. Only a log can show that the register is old, so the fault waits until the log servers of the old
//! generation have the current one in their witness.

use common::disk::{File, PAGE_BYTES};
use common::register::RegisterState;
use common::{Epoch, NodeId, Prng};

use super::Run;

/// Where a witness has the generation that its log was last a member of.
const MEMBER_OF_AT: usize = 56;

impl Run {
    pub(super) fn roll_register_back(&mut self, draw: u64) {
        let epoch = self.world.register_state().epoch;
        let is_detectable = |old: &&RegisterState| {
            old.generations.last().is_some_and(|last| {
                last.epoch < epoch
                    && last.log_servers.iter().all(|node| self.has_witnessed(*node, epoch))
            })
        };
        let backups: Vec<&RegisterState> =
            self.register_backups.iter().filter(is_detectable).collect();
        if backups.is_empty() {
            return;
        }
        let old = *Prng::new(draw).pick(&backups);
        self.world.say(|| format!("fault: the register goes back from {epoch} to {}", old.epoch));
        self.world.register_mut().roll_back(old.encode());
        self.count("register_rollback");
    }

    fn has_witnessed(&self, node: NodeId, epoch: Epoch) -> bool {
        let disk = self.world.disk(node);
        [0, PAGE_BYTES].into_iter().any(|offset| {
            let page = disk.peek(File::WITNESS, offset, PAGE_BYTES).unwrap_or_default();
            disk.would_survive(File::WITNESS, offset, PAGE_BYTES)
                && page.get(MEMBER_OF_AT..MEMBER_OF_AT + 8) == Some(&epoch.0.to_le_bytes())
        })
    }
}

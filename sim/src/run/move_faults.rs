//! Aims faults at the steps of a move, which are too short for random ones to hit.

use common::{Mark, Prng};

use super::{MS, Run, Turn};
use crate::faults::Fault;

/// They also strike after the random faults have ended, so the change finishes only if they are few.
const FAULTS_MAX: u64 = 3;
const DELAY_US_MAX: u64 = 10_000;
const DOWN_MS_MAX: u64 = 500;
const AIMED: &str = "configure.aimed_fault";

impl Run {
    pub(super) fn aim_at_move(&mut self, mark: Mark) {
        let one_in = match mark {
            Mark::HistoryAttached => 3,
            Mark::HistoryFileWritten => 30,
            _ => return,
        };
        let is_spent = self.struck.get(AIMED).is_some_and(|count| *count >= FAULTS_MAX);
        let has_moves = self.config.rates.configure_ms > 0 || self.config.rates.lose_ms > 0;
        if self.config.is_calm || !has_moves || is_spent || !self.restarts.chance(1, one_in) {
            return;
        }
        self.count(AIMED);
        let prng = &mut Prng::new(self.restarts.below(u64::MAX));
        // A switch is abandoned if its leader fails.
        let node = if prng.chance(1, 2) {
            prng.between(1, self.config.layout.candidates)
        } else {
            prng.pick(&self.nodes).0
        };
        let down_ms = prng.between(1, DOWN_MS_MAX);
        let fault = match prng.below(3) {
            0 => Fault::DiskFull { node, slack_bytes: 0, ms: down_ms },
            1 => Fault::PowerCut { node, down_ms },
            _ => Fault::Kill { node, down_ms },
        };
        let at = self.world.now().plus_ns(prng.below(DELAY_US_MAX) * 1000);
        self.at(at, Turn::Aimed(fault));
    }

    pub(super) fn strike_aimed(&mut self, fault: Fault) {
        let _may_miss = self.strike(fault);
        let over = self.world.now().plus_ns(DOWN_MS_MAX * MS);
        self.calm_since = self.calm_since.map(|since| since.max(over));
    }
}

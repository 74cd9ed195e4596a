//! Keeps the deadline for repairs achievable.
//!
//! A seed draws its load and its scrub rate independently. A scrub that obeys a low rate cannot read a large
//! log within [`LIVENESS_MS`], so the rate is raised after the faults, as an operator would raise it.

use super::{LIVENESS_MS, Run};
use crate::cluster::RunProcess;

const RAISED: &str = "scrub_rate_raised";

impl Run {
    pub(super) fn raise_slow_scrubs(&mut self) {
        for node in self.nodes.clone() {
            let disk = self.world.disk(node);
            let rate_min = disk.used_bytes() * 1000 / LIVENESS_MS;
            if disk.is_harmed()
                && let Some(RunProcess::Node(process, _)) = self.world.process_mut(node)
                && process.knobs.scrub_bytes_per_second < rate_min
            {
                // Leaves half of the time for disk latency, the pause between passes and the repair.
                process.knobs.scrub_bytes_per_second = 2 * rate_min;
                self.struck.insert(RAISED, 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use common::disk::File;
    use common::{NodeId, SegmentId};

    use super::*;
    use crate::disk::Harm;
    use crate::random::Randomness;
    use crate::run::Options;
    use crate::swarm::Config;

    #[test]
    fn only_a_rate_too_low_for_a_damaged_disk_is_raised() {
        let (node, randomness) = (NodeId(1), Randomness::new(1));
        let mut configs = (0..).map(|seed| Config::draw(Randomness::new(seed)));
        let mut config = configs.find(|of| of.is_calm && of.layout.nodes == 1).unwrap();
        for (rate, is_damaged, is_raised) in
            [(1000, true, true), (1000, false, false), (4 << 20, true, false)]
        {
            config.knobs.scrub_bytes_per_second = rate;
            let mut run = Run::new(config.clone(), randomness, &Options::default());
            run.start_all();
            run.until("streams", LIVENESS_MS, |run| run.shared.borrow().has_streams()).unwrap();
            if is_damaged {
                let file = File::Segment(SegmentId(1));
                assert!(run.world.disk_mut(node).harm(file, 1, Harm::Flipped(0)));
            }
            run.raise_slow_scrubs();
            let expected =
                if is_raised { run.world.disk(node).used_bytes() / 60 * 2 } else { rate };
            let Some(RunProcess::Node(process, _)) = run.world.process(node) else {
                panic!("it is down")
            };
            assert_eq!(process.knobs.scrub_bytes_per_second, expected);
        }
    }
}

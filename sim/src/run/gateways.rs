//! A run in the Kafka mode: the seed's cluster and faults, with gateways as its only clients.

use core::time::Duration;
use std::rc::Rc;

use common::{Incarnation, Note, Peer, StreamId, Version};

use super::{Eyes, LIVENESS_MS, MS, OPERATOR, Options, Outcome, Run, WARM_UP_MS_MAX, run_with};
use crate::faults::Fault;
use crate::kafka::{Phase, Workload};
use crate::observe::Observation;
use crate::oracle::Violation;
use crate::random::Randomness;
use crate::swarm::Config;
use crate::workload::FIRST_CLIENT;
use crate::world::Happened;

/// No run creates a stream with a higher id.
const STREAM_ID_MAX: u64 = 512;

/// Runs a seed with Kafka gateways and clients. `Outcome::struck` also counts what they did.
#[must_use]
pub fn run_kafka(seed: u64, options: &Options) -> Outcome {
    let randomness = Randomness::new(seed);
    let (mut config, mut rng) = (Config::draw(randomness), randomness.stream("kafka", 0));
    let network = &config.profile.network;
    let tick_ms = rng.between(10, 30) + 4 * (network.latency_ns + network.pair_extra_ns) / MS;
    (config.writers, config.consumers) = (rng.between(1, 3), 0);
    config.chaos_ms = tick_ms * rng.between(60, 200);
    if !config.is_calm {
        config.rates.client_kill_ms = tick_ms * rng.pick(&[0, 15, 60]);
        config.rates.pause_ms = tick_ms * rng.pick(&[0, 10, 40]);
    }
    run_with(config, options, |run| {
        // A rebalance or a compaction takes many commits, so most runs get fewer faults in the cluster.
        let one_in = *rng.pick(&[1, 4, 16]);
        run.plan.retain(|(_, fault)| match fault {
            Fault::Kill { node, .. } | Fault::Pause { node, .. } | Fault::Isolate { node, .. }
                if *node >= FIRST_CLIENT =>
            {
                true
            }
            _ => rng.chance(1, one_in),
        });
        let workload = Workload::start(
            run.clients.clone(),
            Duration::from_millis(tick_ms),
            rng,
            options.with_text,
        );
        run.shared.borrow_mut().kafka = Some(workload.clone());
        run.kafka = Some(workload.clone());
        run.through_kafka_phases(&workload)
    })
}

impl Run {
    fn through_kafka_phases(&mut self, workload: &Rc<Workload>) -> Result<(), Violation> {
        // Gateways trim without telling the oracle. K3 checks what they leave.
        let client = Peer { node: OPERATOR, incarnation: Incarnation(1) };
        for stream in (0..=STREAM_ID_MAX).map(StreamId) {
            let asked = Observation::AskedTrim { stream, through: Version::MAX };
            self.oracles.judge(&Happened::Observation(client, asked), &Eyes(&self.world))?;
        }
        self.start_all();
        // Creating the state and the topics takes several times the commits of the usual warm-up.
        self.until("topics", 4 * WARM_UP_MS_MAX, |_| workload.phase.get() == Phase::Working)?;
        self.through_chaos()?;
        workload.phase.set(Phase::FinishingProducers);
        for phase in [Phase::FinishingProducers, Phase::ReadingAll, Phase::StabilizingGroup] {
            self.until(&format!("{phase:?}"), LIVENESS_MS, |_| workload.phase.get() > phase)?;
        }
        Ok(())
    }

    /// The gateways' state is the first stream, and only compaction trims it.
    pub(super) fn count_state_compaction(&mut self, note: &Note) {
        if self.kafka.is_some()
            && matches!(note, Note::Trimmed { stream: StreamId::FIRST_USER, .. })
        {
            self.count("kafka.state_trims");
        }
    }
}

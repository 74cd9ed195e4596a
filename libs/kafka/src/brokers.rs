//! The list of live gateways, and which of them leads a partition or coordinates a group.
//!
//! Each gateway has a row. While there are several, each rewrites its row every tick, and deletes the row of
//! one that has missed [`MISSED_MAX`] of these heartbeats. Only commits count, so an outage of the cluster
//! removes nobody. A gateway that was removed by mistake returns with its next heartbeat.

use core::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use common::{Position, Prng, StreamId};

use crate::Gateway;
use crate::error::{Kafka, Result};
use crate::state::State;
use crate::state::rows::BrokerRow;

const MISSED_MAX: u32 = 5;
/// From here on, answers about leaders wait for the broker's return or removal.
const MISSED_SUSPECT: u32 = 2;
/// A gateway that is alone only refreshes its state, once in this many ticks.
const IDLE_TICKS: u32 = 2;

/// For each other broker: its last heartbeat, and how many this gateway has committed since.
#[derive(Default)]
pub(crate) struct Liveness(RefCell<BTreeMap<i32, (Position, u32)>>);

/// The live brokers by id; never empty.
pub(crate) struct Brokers(pub(crate) BTreeMap<i32, BrokerRow>);

impl Gateway {
    pub(crate) async fn run_heartbeats(self: Rc<Self>) {
        loop {
            let failure = self.commit_heartbeat().await.err();
            self.is_disk_full
                .set(failure.as_ref().is_some_and(|of| of.error == Kafka::KafkaStorageError));
            if let Some(error) = failure {
                tracing::debug!("the Kafka gateway's heartbeat failed: {error}");
                self.liveness.0.take();
            }
            let ticks = if self.store.state().brokers.len() == 1 { IDLE_TICKS } else { 1 };
            self.runtime.sleep(self.config.tick * ticks).await;
        }
    }

    /// Always includes this gateway. On a full disk it is the only one, so that clients can read and delete.
    pub(crate) fn brokers(&self) -> Brokers {
        let state = self.store.state();
        let rows = state.brokers.iter().map(|(id, stored)| (*id, stored.row.clone()));
        let rows = rows.filter(|_| !self.is_disk_full.get());
        Brokers(rows.chain([(self.config.broker_id, self.address())]).collect())
    }

    /// Refreshes the state, and avoids naming a broker that is about to be removed: some clients retry only
    /// a few times.
    pub(crate) async fn refresh_brokers(&self) -> Result<()> {
        self.store.refresh().await?;
        for _ in 0..2 * MISSED_MAX {
            if self.liveness.missed(&self.store.state(), MISSED_SUSPECT).is_empty() {
                break;
            }
            self.runtime.sleep(self.config.tick / 2).await;
        }
        Ok(())
    }

    async fn commit_heartbeat(&self) -> Result<()> {
        let (me, address) = (self.config.broker_id, self.address());
        let heartbeat = self.store.transact(|state, changes| {
            if state.brokers.len() == 1
                && state.brokers.get(&me).is_some_and(|own| own.row == address)
            {
                return Ok(Vec::new());
            }
            changes.transaction.at_most_once();
            changes.put(&state.brokers, &me, &address)?;
            let dead = self.liveness.missed(state, MISSED_MAX);
            dead.iter().try_for_each(|id| changes.delete::<BrokerRow>(id))?;
            Ok(dead)
        });
        for broker in heartbeat.await? {
            tracing::info!(broker, "removed a Kafka broker that stopped sending heartbeats");
        }
        self.liveness.count(&self.store.state(), me);
        Ok(())
    }

    fn address(&self) -> BrokerRow {
        BrokerRow { host: self.config.host.clone(), port: self.config.port }
    }
}

impl Brokers {
    pub(crate) fn leader(&self, stream: StreamId) -> i32 {
        self.choose("", stream.0)
    }

    pub(crate) fn coordinator(&self, group: &str) -> i32 {
        self.choose(group, 0)
    }

    /// Takes administrative requests, and maintains the gateway's state.
    pub(crate) fn controller(&self) -> i32 {
        self.choose("", 0)
    }

    /// Rendezvous hashing: a broker that comes or goes moves only its own part.
    fn choose(&self, name: &str, number: u64) -> i32 {
        let weight = |id: &i32| Prng::derive(Prng::new(*id as u64).next(), name, number).next();
        self.0.keys().copied().max_by_key(weight).expect("this gateway is listed")
    }
}

impl Liveness {
    fn count(&self, state: &State, me: i32) {
        let before = self.0.take();
        for (id, stored) in state.brokers.iter().filter(|(id, _)| **id != me) {
            let unchanged = before.get(id).filter(|(position, _)| *position == stored.position);
            self.0
                .borrow_mut()
                .insert(*id, (stored.position, unchanged.map_or(0, |(_, count)| count + 1)));
        }
    }

    fn missed(&self, state: &State, count_min: u32) -> Vec<i32> {
        let has_missed = |(id, (position, count)): (&i32, &(Position, u32))| {
            (*count >= count_min && state.brokers.get(id)?.position == *position).then_some(*id)
        };
        self.0.borrow().iter().filter_map(has_missed).collect()
    }
}

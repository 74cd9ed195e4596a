//! The list of live gateways, and which of them leads a partition or coordinates a group.
//!
//! Each gateway has a row. While there are several, each rewrites its row every tick, and deletes the row of
//! one that has missed [`MISSED_MAX`] of these heartbeats. Only commits count, so an outage of the cluster
//! removes nobody. A gateway that was removed by mistake returns with its next heartbeat.
//!
//! A removed broker loses its partitions and groups at once, but stays in Metadata as long as on Kafka.
//! librdkafka can hang when a coordinator that it waits for vanishes from the list.

use core::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use common::{Position, Prng, StreamId, Time, Version};

use crate::Gateway;
use crate::error::{Kafka, Result};
use crate::state::rows::BrokerRow;
use crate::state::{Priority, State};

const MISSED_MAX: u32 = 5;
/// From here on, answers about leaders wait for the broker's return or removal.
const MISSED_SUSPECT: u32 = 2;
/// A gateway that is alone only refreshes its state, once in this many ticks.
const IDLE_TICKS: u32 = 2;
/// Kafka's `broker.session.timeout.ms`.
const LISTED_TICKS: u32 = 90;
/// On a full disk, one heartbeat in this many uses the reserve.
const FULL_DISK_TICKS: u64 = 20;

#[derive(Default)]
pub(crate) struct Liveness {
    /// For each other broker: its last heartbeat, and how many this gateway has committed since.
    heartbeats: RefCell<BTreeMap<i32, (Position, u32)>>,
    /// Each broker's last removal, and when this gateway noticed it.
    removals: RefCell<BTreeMap<i32, (Version, Time)>>,
}

/// The live brokers by id; never empty.
pub(crate) struct Brokers(pub(crate) BTreeMap<i32, BrokerRow>);

impl Gateway {
    pub(crate) async fn run_heartbeats(self: Rc<Self>) {
        for count in 0_u64.. {
            let priority = if count % FULL_DISK_TICKS == 0 {
                Priority::Coordination
            } else {
                Priority::Ordinary
            };
            let failure = self.commit_heartbeat(priority).await.err();
            let is_full = failure.as_ref().is_some_and(|of| of.error == Kafka::KafkaStorageError);
            if !is_full || priority != Priority::Ordinary {
                self.is_disk_full.set(is_full);
                if let Some(error) = failure {
                    tracing::debug!("the Kafka gateway's heartbeat failed: {error}");
                    self.liveness.heartbeats.take();
                }
            }
            self.liveness.note_removals(&self.store.state(), self.runtime.now());
            let ticks = if self.store.state().brokers.len() == 1 { IDLE_TICKS } else { 1 };
            self.runtime.sleep(self.config.tick * ticks).await;
        }
    }

    /// Always includes this gateway. Once a full disk's reserve is spent it is the only one, so that clients
    /// can read and delete.
    pub(crate) fn brokers(&self) -> Brokers {
        let state = self.store.state();
        let rows = state.brokers.iter().map(|(id, stored)| (*id, stored.row.clone()));
        let rows = rows.filter(|_| !self.is_disk_full.get());
        Brokers(rows.chain([(self.config.broker_id, self.address())]).collect())
    }

    /// The live brokers, and those that were removed a short while ago.
    pub(crate) fn listed_brokers(&self) -> BTreeMap<i32, BrokerRow> {
        let (state, now) = (self.store.state(), self.runtime.now());
        self.liveness.note_removals(&state, now);
        let noticed = self.liveness.removals.borrow();
        let recent = state
            .removals
            .iter()
            .filter(|(id, _)| now.since(noticed[id].1) < self.config.tick * LISTED_TICKS);
        recent
            .filter_map(|(id, (_, row))| Some((*id, row.clone()?)))
            .chain(self.brokers().0)
            .collect()
    }

    /// Whether no broker runs a release without the consumer protocol and transactions version 2.
    pub(crate) fn is_cluster_upgraded(&self) -> bool {
        let (state, listed) = (self.store.state(), self.listed_brokers());
        let others = state.brokers.iter().filter(|(id, _)| **id != self.config.broker_id);
        state.through > Version::ZERO
            && others.map(|(_, of)| &of.row).chain(listed.values()).all(|row| row.is_upgraded)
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

    async fn commit_heartbeat(&self, priority: Priority) -> Result<()> {
        let (me, address) = (self.config.broker_id, self.address());
        let heartbeat = self.store.transact(|state, changes| {
            if state.brokers.len() == 1
                && state.brokers.get(&me).is_some_and(|own| own.row == address)
            {
                return Ok(Vec::new());
            }
            changes.priority = priority;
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
        BrokerRow { host: self.config.host.clone(), port: self.config.port, is_upgraded: true }
    }
}

impl Brokers {
    /// The broker that clients are sent to: one of the `replicas` if possible.
    pub(crate) fn leader_among(&self, stream: StreamId, replicas: &[i32]) -> i32 {
        let live = replicas.iter().copied().filter(|id| self.0.contains_key(id));
        live.max_by_key(|id| weight(*id, "", stream.0)).unwrap_or_else(|| self.maintainer(stream))
    }

    /// Compacts the stream, and applies retention to its snapshot.
    pub(crate) fn maintainer(&self, stream: StreamId) -> i32 {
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
        self.0
            .keys()
            .copied()
            .max_by_key(|id| weight(*id, name, number))
            .expect("this gateway is listed")
    }
}

impl Liveness {
    fn note_removals(&self, state: &State, now: Time) {
        let mut noticed = self.removals.borrow_mut();
        for (id, (version, _)) in &state.removals {
            if noticed.get(id).is_none_or(|(known, _)| known != version) {
                noticed.insert(*id, (*version, now));
            }
        }
    }

    fn count(&self, state: &State, me: i32) {
        let before = self.heartbeats.take();
        for (id, stored) in state.brokers.iter().filter(|(id, _)| **id != me) {
            let unchanged = before.get(id).filter(|(position, _)| *position == stored.position);
            self.heartbeats
                .borrow_mut()
                .insert(*id, (stored.position, unchanged.map_or(0, |(_, count)| count + 1)));
        }
    }

    fn missed(&self, state: &State, count_min: u32) -> Vec<i32> {
        let has_missed = |(id, (position, count)): (&i32, &(Position, u32))| {
            (*count >= count_min && state.brokers.get(id)?.position == *position).then_some(*id)
        };
        self.heartbeats.borrow().iter().filter_map(has_missed).collect()
    }
}

fn weight(broker: i32, name: &str, number: u64) -> u64 {
    Prng::derive(Prng::new(broker as u64).next(), name, number).next()
}

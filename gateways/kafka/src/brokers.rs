//! The list of live gateways, and which of them leads a partition or coordinates a group.
//!
//! Each gateway has a row, and a *heartbeat* rewrites it. A gateway that has a reason to doubt the others
//! sends a *probe* every tick, until each of them has sent a later heartbeat. It deletes the row of one that
//! has missed [`MISSED_MAX`] probes. Only commits count, so an outage of the cluster removes nobody. A
//! gateway that was removed by mistake returns at its next tick.
//!
//! A heartbeat is a probe unless it is marked as a reply. So a gateway of release 0.3.0, which sends and
//! expects one every tick, gets them.
//!
//! A removed broker loses its partitions and groups at once, but stays in Metadata as long as on Kafka.
//! librdkafka can hang when a coordinator that it waits for vanishes from the list.
//!
//! A row from before a restore is never listed: it may lead to the original cluster.

use core::cell::{Cell, RefCell};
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
/// Without another reason, a probe follows the last heartbeat after one to two times so many ticks.
const QUIET_TICKS: u32 = 100;
/// A client that asks for the brokers may have lost one. That starts a probe after so many quiet ticks.
const ASKED_TICKS: u32 = 10;
/// Kafka's `broker.session.timeout.ms`.
const LISTED_TICKS: u32 = 90;
/// On a full disk, one heartbeat in this many uses the reserve.
const FULL_DISK_TICKS: u64 = 20;

#[derive(Default)]
pub(crate) struct Liveness {
    probe: Cell<Probe>,
    /// Whether a client has asked for the brokers since the last probe began.
    is_asked: Cell<bool>,
    /// Each broker's last removal, and when this gateway noticed it.
    removals: RefCell<BTreeMap<i32, (Version, Time)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Probe {
    #[default]
    Due,
    /// The first probe, and how many have committed since.
    Sent(Position, u32),
    /// With the time of this gateway's last heartbeat.
    Answered(Time),
}

/// The live brokers by id; never empty.
pub(crate) struct Brokers(pub(crate) BTreeMap<i32, BrokerRow>);

impl Gateway {
    pub(crate) async fn run_heartbeats(self: Rc<Self>) {
        // At random, so that one gateway's probe serves for all.
        let quiet_ticks = QUIET_TICKS + self.runtime.random() as u32 % QUIET_TICKS;
        let mut disruptions = Ok(0);
        for count in 0_u64.. {
            if let Probe::Answered(at) = self.liveness.probe.get() {
                let ticks = if self.liveness.is_asked.get() { ASKED_TICKS } else { quiet_ticks };
                let current = self.session.with(|session, _| session.disruption_count()).await;
                if current != disruptions
                    || self.runtime.now().since(at) >= self.config.tick * ticks
                {
                    disruptions = current;
                    self.liveness.is_asked.set(false);
                    self.liveness.probe.set(Probe::Due);
                }
            }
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
                    self.liveness.probe.set(Probe::Due);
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
        let rows =
            state.brokers.iter().filter(|(_, of)| !state.is_before_fork(of.position.version));
        let rows = rows.map(|(id, stored)| (*id, stored.row.clone()));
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
            .filter_map(|(id, (_, row))| Some((*id, row.as_ref()?)))
            .filter(|(_, (written, _))| !state.is_before_fork(*written))
            .map(|(id, (_, row))| (id, row.clone()))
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
        self.liveness.is_asked.set(true);
        self.store.refresh().await?;
        for _ in 0..2 * MISSED_MAX {
            if self.liveness.missed(&self.store.state(), MISSED_SUSPECT).is_empty() {
                break;
            }
            self.runtime.sleep(self.config.tick / 2).await;
        }
        Ok(())
    }

    /// Refreshes the state, and commits a probe or a reply if one is needed.
    async fn commit_heartbeat(&self, priority: Priority) -> Result<()> {
        let (me, probe) = (self.config.broker_id, self.liveness.probe.get());
        let heartbeat = self.store.commit(None, |state, changes| {
            let is_probing = match probe {
                Probe::Due => state.brokers.keys().any(|id| *id != me),
                _ => !self.liveness.missed(state, 0).is_empty(),
            };
            let dead = self.liveness.missed(state, MISSED_MAX);
            if is_probing || self.owes_heartbeat(state) {
                changes.priority = priority;
                changes.transaction.at_most_once();
                changes.put_broker(me, &self.address(), !is_probing)?;
                dead.iter().try_for_each(|id| changes.delete::<BrokerRow>(id))?;
            }
            Ok((is_probing, dead))
        });
        let ((is_probing, dead), committed) = heartbeat.await?;
        for broker in dead {
            tracing::info!(broker, "removed a Kafka broker that stopped sending heartbeats");
        }
        let position = committed.map(|committed| committed.position);
        if let Some(position) = position {
            self.store.reach(position.version).await?;
        }
        self.liveness.probe.set(match (probe, position) {
            (Probe::Due, Some(first)) if is_probing => Probe::Sent(first, 0),
            (Probe::Sent(first, count), _) if is_probing => Probe::Sent(first, count + 1),
            (Probe::Answered(_), None) => probe,
            _ => Probe::Answered(self.runtime.now()),
        });
        Ok(())
    }

    /// Whether this gateway's row is missing, wrong, or older than a probe or a restore.
    fn owes_heartbeat(&self, state: &State) -> bool {
        let own = state.brokers.get(&self.config.broker_id);
        own.is_none_or(|own| {
            own.row != self.address()
                || Some(own.position) < state.last_probe
                || state.is_before_fork(own.position.version)
        })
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

    /// The brokers that have missed the first probe and `count_min` more.
    fn missed(&self, state: &State, count_min: u32) -> Vec<i32> {
        let Probe::Sent(first, count) = self.probe.get() else { return Vec::new() };
        let silent =
            state.brokers.iter().filter(|(_, of)| count >= count_min && of.position < first);
        silent.map(|(id, _)| *id).collect()
    }
}

fn weight(broker: i32, name: &str, number: u64) -> u64 {
    Prng::derive(Prng::new(broker as u64).next(), name, number).next()
}

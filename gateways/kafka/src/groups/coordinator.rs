//! Keeps the groups that this gateway coordinates in memory, and persists their changes.
//!
//! A group in memory belongs to the version of its row that it was loaded from or last wrote. If anybody else
//! writes the row, the next commit fails, the group is unloaded, and waiting members get NOT_COORDINATOR.

use core::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use common::{GatewayBug, Position, Time};
use futures_util::lock::Mutex;

use super::check_name;
use super::consumer::Context;
use super::membership::{Identity, Outcome};
use super::protocols::AnyGroup;
use crate::Gateway;
use crate::error::{Kafka, Result};
use crate::state::State;
use crate::state::rows::Phase;

/// Groups with members that one gateway coordinates.
const GROUPS_MAX: usize = 10_000;
/// A coordinator that has not reached the cluster for this many ticks may have been replaced.
const STALE_TICKS: u32 = 20;
/// Groups that were taken over are loaded once in this many ticks, so that their dead members expire.
const TAKEOVER_TICKS: u64 = 10;

#[derive(Default)]
pub(crate) struct Coordinator(RefCell<BTreeMap<String, Rc<Slot>>>);

type Slot = Mutex<Option<Loaded>>;

struct Loaded {
    group: AnyGroup,
    /// Of its row, if it has one.
    position: Option<Position>,
}

impl Gateway {
    /// Applies `change` to the group and persists the result. Calls for one group run one at a time.
    pub(super) async fn with_group<T>(
        &self,
        name: &str,
        change: impl FnOnce(&mut AnyGroup, &Context<'_>) -> Outcome<T>,
    ) -> Result<T> {
        check_name(name)?;
        let slot = self.groups.slot(name)?;
        let mut slot = slot.lock().await;
        // Taken out, so that an error or a cancellation cannot leave a change that was not persisted.
        let mut loaded = match slot.take() {
            Some(loaded) if self.is_current(name, &loaded) => loaded,
            _ => self.load_group(name).await?,
        };
        let outcome = {
            let (state, now) = (self.store.state(), self.runtime.now());
            let topic = |name: &str| {
                state.topic(name).ok().map(|of| (of.id.0, of.partition_count() as i32))
            };
            let skips_revocation = self.has_bug(GatewayBug::RevocationSkipped);
            change(
                &mut loaded.group,
                &Context { now, version: state.through, topic: &topic, skips_revocation },
            )
        };
        loaded.group.downgrade_if_classic(self.runtime.now());
        let is_skipped = self.has_bug(GatewayBug::AssignmentUnpersisted)
            && matches!(&loaded.group, AnyGroup::Classic(of) if of.row.phase == Phase::Stable);
        if loaded.group.take_dirty() && !is_skipped {
            self.persist_group(name, &mut loaded).await?;
        }
        loaded.group.release();
        *slot = Some(loaded).filter(|loaded| !loaded.group.is_idle());
        Ok(outcome?)
    }

    pub(crate) async fn run_group_timers(self: Rc<Self>) {
        for tick in 0_u64.. {
            self.runtime.sleep(self.config.tick).await;
            let mut due = self.due_groups();
            if tick % TAKEOVER_TICKS == 0 && !self.is_stale() {
                let (state, slots) = (self.store.state(), self.groups.0.borrow());
                let active =
                    state.groups.iter().filter(|(_, stored)| stored.row.phase != Phase::Empty);
                let unloaded =
                    active.map(|(name, _)| name).filter(|name| !slots.contains_key(*name));
                due.extend(unloaded.filter(|name| self.coordinates(name)).cloned());
            }
            for name in due {
                let gateway = self.clone();
                self.runtime.spawn(Box::pin(async move { gateway.tick_group(&name).await }));
            }
        }
    }

    /// Applies the group's expired timers.
    pub(super) async fn tick_group(&self, name: &str) {
        let tick = |group: &mut AnyGroup, cx: &Context<'_>| {
            group.tick(cx);
            Ok(())
        };
        if let Err(error) = self.with_group(name, tick).await {
            tracing::debug!(group = ?name, "cannot update a group: {error}");
        }
    }

    pub(crate) fn coordinates(&self, group: &str) -> bool {
        self.brokers().coordinator(group) == self.config.broker_id
    }

    /// Also unloads the groups that are no longer current.
    fn due_groups(&self) -> Vec<String> {
        let mut due = Vec::new();
        self.groups.0.borrow_mut().retain(|name, slot| {
            let Some(unused) = Rc::get_mut(slot) else { return true };
            let current = unused.get_mut().as_ref().filter(|loaded| self.is_current(name, loaded));
            if current.is_some_and(|loaded| loaded.group.is_due(self.runtime.now())) {
                due.push(name.clone());
            }
            current.is_some()
        });
        due
    }

    fn is_current(&self, name: &str, loaded: &Loaded) -> bool {
        !self.is_stale()
            && self.coordinates(name)
            && position(&self.store.state(), name) == loaded.position
    }

    fn is_stale(&self) -> bool {
        self.store.staleness() > self.config.tick * STALE_TICKS
    }

    async fn load_group(&self, name: &str) -> Result<Loaded> {
        self.store.refresh().await?;
        if !self.coordinates(name) {
            return Err(Kafka::NotCoordinator.into());
        }
        let state = self.store.state();
        Ok(Loaded {
            group: AnyGroup::restore(&state, name, self.runtime.now()),
            position: position(&state, name),
        })
    }

    async fn persist_group(&self, name: &str, loaded: &mut Loaded) -> Result<()> {
        let written = self.store.commit(None, |state, changes| {
            if position(state, name) != loaded.position {
                return Err(Kafka::NotCoordinator.into());
            }
            loaded.group.write(state, changes, name)
        });
        let position = written.await?.1.expect("the row was written").position;
        loaded.position = Some(position);
        self.store.reach(position.version).await
    }
}

impl Coordinator {
    /// Counts as a heartbeat, if the group is loaded and not busy.
    pub(super) fn renew(&self, name: &str, now: Time, sender: Identity<'_>, generation: i32) {
        if let Some(mut slot) = self.0.borrow().get(name).and_then(|slot| slot.try_lock())
            && let Some(loaded) = slot.as_mut()
        {
            loaded.group.renew(now, sender, generation);
        }
    }

    fn slot(&self, name: &str) -> Outcome<Rc<Slot>> {
        let mut slots = self.0.borrow_mut();
        if slots.len() >= GROUPS_MAX && !slots.contains_key(name) {
            return Err(Kafka::CoordinatorNotAvailable);
        }
        Ok(slots.entry(name.to_owned()).or_default().clone())
    }
}

fn position(state: &State, group: &str) -> Option<Position> {
    state.groups.get(group).map(|stored| stored.position)
}

//! An operator's mistakes: a clone on the same location, a node whose location is not mounted, objects that
//! are lost or flipped before their eviction, and a copy of the bucket whose objects lag its manifests.

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::rc::Rc;

use archive::Archiver;
use archive::internal::{Home, Location, Member};
use client::handle::SessionHandle;
use client::internal::Response;
use common::{NodeId, Prng, Version};

use super::bucket::LOCATION;
use super::{Archive, CHECKER, CLONE, HOME};
use crate::random::log_uniform;
use crate::tasks::{Executor, Tasks};

pub(super) const LAGGING_COPY: &str = "copy";
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Which mistakes a run makes, and what they have done.
#[derive(Default)]
pub(crate) struct Mistakes {
    pub(crate) has_clone: bool,
    may_unmount: Cell<bool>,
    damage_count: u64,
    /// The highest version that a log server has asked to evict.
    pub(super) planned: Cell<Version>,
    damaged: RefCell<Vec<String>>,
    /// The version that the lagging copy must restore at least, and whether it may have damage.
    pub(super) copied: Cell<Option<(Version, bool)>>,
}

impl Mistakes {
    pub(super) fn draw(prng: &mut Prng) -> Self {
        Self {
            has_clone: prng.chance(1, 4),
            may_unmount: prng.chance(1, 4).into(),
            damage_count: *prng.pick(&[0, 0, 2, 8]),
            ..Self::default()
        }
    }

    /// Whether an error is about an object that was damaged on purpose.
    pub(super) fn explain(&self, error: &archive::Error) -> bool {
        self.damaged.borrow().iter().any(|name| error.detail.contains(name))
    }
}

impl Archive {
    /// May start a node without its mount. With evictions, its shell would refuse to start.
    pub(super) fn forget_mount(&self, node: NodeId, rng: &mut Prng) {
        if self.mistakes.planned.get() == Version::ZERO
            && rng.chance(1, 2)
            && self.mistakes.may_unmount.take()
        {
            self.count("mistake.unmounted");
            self.server.borrow_mut().unmount(node, log_uniform(rng, 500, 5_000));
        }
    }

    /// The archiver of a copy of the cluster, in which all streams were emptied.
    pub(super) fn start_clone(self: Rc<Self>, tasks: &mut Tasks, session: SessionHandle) {
        tasks.alter = |answer| {
            let Response::Described(states) = answer else { return };
            for state in states.iter_mut().filter(|state| !state.stream.is_system()) {
                state.first_offset = state.next_offset;
                state.trimmed_through = state.trimmed_through.max(state.last_version);
            }
        };
        let executor = tasks.executor.clone();
        let reader = self.reader(CLONE, LOCATION, 0);
        // It is on another disk, or a fork on a snapshot of the owner's.
        let home = match executor.random() % 2 {
            0 => Some(Home { directory: CLONE.0, ..Home::default() }),
            _ => HOME.map(|home| Home { fork: 1, ..home }),
        };
        Location(&reader).set_members(vec![Member { home, ..Member::default() }]);
        let mut archiver = Archiver::new(session, reader, executor.clone(), self.settings.clone());
        tasks.executor.spawn(Box::pin(async move {
            while !self.is_due.get() {
                executor.pause(PAUSE_MAX).await;
                // An archive without records has no owner yet.
                if self.server.borrow().archived > Version::ZERO {
                    self.count("mistake.clone");
                    while let Ok(pause) = archiver.step().await {
                        executor.sleep(pause).await;
                    }
                }
            }
        }));
    }

    /// Removes or flips objects whose records are all still on the disks.
    pub(super) async fn damage_objects(self: Rc<Self>, executor: Rc<Executor>) {
        let reader = self.reader(CHECKER, LOCATION, 0);
        while (self.mistakes.damaged.borrow().len() as u64) < self.mistakes.damage_count {
            executor.pause(self.settings.interval).await;
            let newest = Location(&reader).newest_objects().await;
            if self.is_due.get() {
                return;
            }
            if let Ok(Some((names, after))) = newest
                && after >= self.mistakes.planned.get()
            {
                let name = executor.rng.borrow_mut().pick(&names).clone();
                self.count("mistake.damage");
                self.server.borrow_mut().damage(&format!("{LOCATION}/{name}"));
                self.mistakes.damaged.borrow_mut().push(name);
            }
        }
    }

    /// Copies the bucket, and a while later only its new manifests.
    pub(super) async fn copy_with_lag(self: Rc<Self>, executor: Rc<Executor>) {
        let reader = self.reader(CHECKER, LOCATION, 0);
        let version = loop {
            executor.pause(PAUSE_MAX * 2).await;
            if reader.refresh().await.is_ok()
                && let Ok(version @ Version(1..)) = reader.consistent_version().await
            {
                break version;
            }
        };
        let has_damage = !self.mistakes.damaged.borrow().is_empty();
        self.server.borrow_mut().copy("archive/", LAGGING_COPY);
        executor.pause(PAUSE_MAX).await;
        self.server.borrow_mut().copy("archive/manifests/", LAGGING_COPY);
        self.mistakes.copied.set(Some((version, has_damage)));
    }
}

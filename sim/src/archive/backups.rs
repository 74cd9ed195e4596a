//! Backups and prunes that race each other, trims and kills, and the checker's restores from them.

use core::cell::Cell;
use core::num::NonZeroU64;
use core::time::Duration;
use std::rc::Rc;

use backup::internal::{Blocks, Target, back_up, plan_restore, prune, verify};
use backup::{Error, ErrorKind};
use client::handle::SessionHandle;
use common::{NodeId, Prng, Version};

use super::checker::Checker;
use super::restores::{EARLIER_COUNT, Loss, Restored};
use super::{Archive, CHECKER, backup_shell};
use crate::random::log_uniform;
use crate::tasks::Executor;

const LOCATION: &str = "backups";
const PAUSE_MAX: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Each backup reads the whole chain, which would make a long run quadratic.
const BACKUPS_MAX: u64 = 12;

pub(super) struct Backups {
    object_bytes: usize,
    /// The number and the version of the last backup that has succeeded.
    acknowledged: Cell<(u64, u64)>,
}

impl Backups {
    pub(super) fn draw(prng: &mut Prng) -> Option<Self> {
        let object_bytes = log_uniform(prng, 4 << 10, 1 << 20) as usize;
        prng.chance(1, 2).then(|| Self { object_bytes, acknowledged: Cell::default() })
    }
}

impl Archive {
    /// Runs in each archiver's process, and shares its faults.
    pub(super) async fn run_backups(
        self: Rc<Self>,
        node: NodeId,
        session: SessionHandle,
        executor: Rc<Executor>,
    ) {
        let Some(backups) = &self.backups else { return };
        let target =
            backup_shell::start(self.connection(node, LOCATION), &executor, backups.object_bytes);
        loop {
            executor.pause(PAUSE_MAX).await;
            let (count, _) = backups.acknowledged.get();
            if self.is_due.get() || count >= BACKUPS_MAX {
                return;
            }
            let result = if count > 1 && executor.random().is_multiple_of(4) {
                let keep = NonZeroU64::MIN.saturating_add(executor.random() % 3);
                prune(&target, keep).await.map(|_| self.count("backup.pruned"))
            } else {
                self.back_up(backups, &session, &target).await
            };
            result.unwrap_or_else(|error| self.judge_backup(&error));
        }
    }

    async fn back_up(
        &self,
        backups: &Backups,
        session: &SessionHandle,
        target: &Target,
    ) -> Result<(), Error> {
        let (number, version) = backups.acknowledged.get();
        let least = self.acknowledged.get().0.max(version);
        let made = back_up(session, target, TIMEOUT).await?;
        if made.number <= number || made.version < least {
            let made = (made.number, made.version);
            self.fail("backup.lost", format!("{made:?} follows backup {number} and v{least}"));
        }
        backups.acknowledged.update(|known| known.max((made.number, made.version)));
        self.count(if made.resumed_bytes() > 0 { "backup.resumed" } else { "backup.taken" });
        Ok(())
    }

    /// A backup may fail, but never damage or disown its chain.
    pub(super) fn judge_backup(&self, error: &Error) {
        match error {
            Error::Cluster(error) => self.judge_pull(error),
            Error::Backup(ErrorKind::Store | ErrorKind::Conflict, _) => self.count("backup.failed"),
            _ => self.fail("backup.unreadable", error.to_string()),
        }
    }
}

impl Checker {
    /// Adds a last backup. Restores it, earlier versions, and a copy with a lost object.
    pub(super) async fn check_backups(&self) -> Result<(), Error> {
        let Some(backups) = &self.archive.backups else { return Ok(()) };
        let open = |location: &str| {
            backup_shell::start(
                self.archive.connection(CHECKER, location),
                &self.executor,
                backups.object_bytes,
            )
        };
        let target = open(LOCATION);
        self.archive.back_up(backups, &self.session, &target).await?;
        self.restore_backup(&target, None, Loss::None).await?;
        // A prune may still be running.
        let location = format!("{LOCATION}-{}", self.executor.random());
        self.archive.server.borrow_mut().copy_from(LOCATION, "", &location);
        let copy = open(&location);
        let mut chain = Vec::new();
        verify(&copy, |backup| chain.push(backup.clone())).await?;
        let pick = || {
            let backup = &chain[self.below(chain.len() as u64) as usize];
            if backup.is_base() || backup.version == backup.after || self.below(3) == 0 {
                return (Version(backup.version), Loss::None);
            }
            let version = Version(backup.version - self.below(backup.version - backup.after));
            (version, if version <= backup.complete_through() { Loss::None } else { Loss::Trims })
        };
        for _ in 0..EARLIER_COUNT {
            let (version, loss) = pick();
            self.restore_backup(&copy, Some(version), loss).await?;
        }
        for folder in ["data", "bases"] {
            self.archive.server.borrow_mut().damage_any(&format!("{location}/{folder}/"));
        }
        self.restore_backup(&copy, Some(pick().0), Loss::Objects).await
    }

    async fn restore_backup(
        &self,
        target: &Target,
        version: Option<Version>,
        loss: Loss,
    ) -> Result<(), Error> {
        let mut source = Blocks(plan_restore(target, version, loss != Loss::None).await?);
        let planned = source.plan().streams.clone();
        if loss != Loss::None && !source.skip_damage().await?.is_empty() {
            self.archive.count("backup.restored_with_damage");
            if loss != Loss::Objects {
                self.archive.fail("backup.unreadable", "an intact chain lacks objects".to_owned());
            }
        }
        for (stream, extent) in &source.plan().streams {
            if extent.trim != planned[stream].trim && !source.plan().losses.contains_key(stream) {
                self.archive.fail("backup.restored", format!("{stream} has an unlisted hole"));
            }
        }
        let mut restored = Restored { version: source.0.point.version, ..Restored::default() };
        while let Some(blocks) = source.next().await? {
            self.note_restored(&mut restored, &blocks);
        }
        for (stream, trim) in &source.0.trims {
            restored.trims.insert(*stream, (trim.last_trimmed, trim.first_offset));
        }
        restored.lost = source.plan().losses.keys().copied().collect();
        self.archive.count(if restored.lost.is_empty() {
            "backup.restored"
        } else {
            "backup.restored_with_loss"
        });
        Ok(self.claim_restored("backup.restored", restored, loss).await?)
    }
}

//! The file `ages`: keeps the retention enforcer's measured ages across restarts.
//!
//! A lost or older file only understates ages, so data is kept longer.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use anyhow::Result;
use common::ages::VersionAges;
use common::{Code, Time, Version};

use crate::small_file::{self, Stored};

const FILE: &str = "ages";

/// Measured ages, and the file that holds them. Clones share the ages.
#[derive(Clone, Debug)]
pub(super) struct AgesFile {
    directory: PathBuf,
    /// With the highest version that this process has observed.
    measured: Arc<Mutex<(Arc<VersionAges>, Version)>>,
    opened: Instant,
    has_warned: bool,
}

impl AgesFile {
    /// Reads the file without changing it. A newer format is an error.
    pub(super) fn open(directory: &Path) -> Result<Self> {
        let path = directory.join(FILE);
        let stored = small_file::read(&path, |bytes| match VersionAges::decode(bytes) {
            Err(refusal) if refusal.code() == Code::Unsupported => Err(refusal.into()),
            decoded => Ok(decoded.ok()),
        })?;
        let ages = match stored {
            Stored::Intact(ages) => ages,
            Stored::Missing => VersionAges::default(),
            Stored::Damaged => {
                let path = path.display();
                tracing::warn!(code = "ages_reset", "{path} is damaged: ages start from zero");
                VersionAges::default()
            }
        };
        Ok(Self {
            directory: directory.to_owned(),
            measured: Arc::new(Mutex::new((Arc::new(ages), Version::ZERO))),
            opened: Instant::now(),
            has_warned: false,
        })
    }

    /// Records a read version that has just arrived.
    pub(super) fn observe(&self, committed: Version) {
        let (ages, highest) = &mut *self.lock();
        // Responses to concurrent requests arrive in any order.
        *highest = committed.max(*highest);
        Arc::make_mut(ages).observe(Time::ZERO.plus(self.opened.elapsed()), *highest);
    }

    pub(super) fn save(&mut self) {
        // Retention must go on when the disk is full.
        let saved = small_file::replace(&self.directory, FILE, &self.ages().encode());
        if let (Err(error), false) = (&saved, self.has_warned) {
            tracing::warn!(code = "ages_not_saved", "{error:#}");
        }
        self.has_warned = saved.is_err();
    }

    pub(super) fn ages(&self) -> Arc<VersionAges> {
        Arc::clone(&self.lock().0)
    }

    fn lock(&self) -> MutexGuard<'_, (Arc<VersionAges>, Version)> {
        self.measured.lock().expect("nothing panics with the lock")
    }
}

//! Ties a data directory to its archive. The file `archive-id` names the one that was at its location:
//!
//! ```text
//! millrace 1
//! location 1a2b3c4d           crc32c of the location
//! archive 9f3c...             16 hex digits
//! checksum 5e6f7a8b           crc32c of the lines above
//! ```

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result};
use archive::internal::Home;
use common::archive::ArchiveId;

use crate::small_file::{self, Stored};

const FILE: &str = "archive-id";
const FORMAT: u64 = 1;

pub(super) struct IdFile {
    directory: PathBuf,
    location: u32,
    /// `None` if the file is missing, damaged or of another location.
    pub(super) archive: Option<ArchiveId>,
}

/// Whether the node of a directory has archived, so that its log may have evictions.
#[must_use]
pub fn has_archive(directory: &Path) -> bool {
    directory.join(FILE).exists()
}

/// A rename or a remount keeps a directory's creation time, and a copy of its files does not. Whether the
/// cluster is a fork is known only later.
pub(super) fn home(directory: &Path, cluster_address: Option<&str>) -> Result<Home> {
    let metadata = directory.metadata().with_context(|| directory.display().to_string())?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(Home {
        directory: created
            .filter(|time| !time.is_zero())
            .map_or(metadata.ino(), |time| time.as_nanos() as u64),
        address: cluster_address.map_or(0, |address| crc32c::crc32c(address.as_bytes())),
        fork: 0,
    })
}

impl IdFile {
    pub(super) fn read(directory: &Path, location: &str) -> Result<Self> {
        let mut file = Self {
            directory: directory.to_owned(),
            location: crc32c::crc32c(location.as_bytes()),
            archive: None,
        };
        let stored = small_file::read(&file.path(), |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
            small_file::check_format(
                field("millrace ").and_then(|format| format.parse().ok()),
                FORMAT,
            )?;
            let archive = field("archive ")
                .and_then(|id| u64::from_str_radix(id, 16).ok())
                .map(ArchiveId::new);
            Ok(archive.filter(|archive| file.text(*archive) == text))
        })?;
        if let Stored::Intact(archive) = stored {
            file.archive = Some(archive);
        }
        Ok(file)
    }

    pub(super) fn path(&self) -> PathBuf {
        self.directory.join(FILE)
    }

    pub(super) fn store(&mut self, archive: ArchiveId) -> Result<()> {
        if self.archive != Some(archive) {
            small_file::replace(&self.directory, FILE, self.text(archive).as_bytes())?;
            self.archive = Some(archive);
        }
        Ok(())
    }

    fn text(&self, archive: ArchiveId) -> String {
        let fields = format!(
            "millrace {FORMAT}\nlocation {:08x}\narchive {:016x}\n",
            self.location, archive.0
        );
        small_file::with_checksum(&fields)
    }
}

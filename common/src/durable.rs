//! Directory entries that survive a power failure. For shells only: these calls block on the disk.
//!
//! Syncing a file does not sync its name. A new or renamed entry is durable only after an fsync of the
//! directory that contains it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Creates a directory and its missing ancestors, and syncs the parent of each.
///
/// # Errors
/// When a directory cannot be created or synced.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    create_with(path, &mut sync_parent)
}

/// Syncs the directory that contains `path`.
///
/// # Errors
/// When that directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    File::open(Path::new(".").join(parent))?.sync_all()
}

fn create_with(path: &Path, sync: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    if path.is_dir() {
        // Its creator may have been killed before the sync. Best effort: the parent of an existing
        // directory may be unreadable, or on a file system without fsync.
        let _ = sync(path);
        return Ok(());
    }
    create_with(parent, sync)?;
    // Unlike `create_dir`, this succeeds if another process has just created it.
    fs::create_dir_all(path)?;
    match sync(path) {
        // A write-only parent cannot be opened. Journaling file systems commit the entry with the inode.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => File::open(path)?.sync_all(),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_new_entry_is_synced_after_its_creation() {
        let root = tempfile::tempdir().unwrap();
        let mut synced = Vec::new();
        let mut record = |path: &Path| {
            assert!(path.is_dir());
            synced.push(path.to_owned());
            sync_parent(path)
        };
        create_with(&root.path().join("a/b/log"), &mut record).unwrap();
        assert_eq!(synced, ["", "a", "a/b", "a/b/log"].map(|name| root.path().join(name)));
    }

    #[test]
    fn a_failed_sync_is_an_error_only_for_a_new_directory() {
        let root = tempfile::tempdir().unwrap();
        let mut fail = |_: &Path| Err(io::Error::other("fsync"));
        assert!(create_with(root.path(), &mut fail).is_ok());
        assert!(create_with(&root.path().join("new"), &mut fail).is_err());
    }
}

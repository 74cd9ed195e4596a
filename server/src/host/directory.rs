//! Prepares the data directory when a node starts.

use std::io;
use std::path::Path;

/// File systems that live in memory, by their `f_type` in statfs(2).
const VOLATILE: [(u32, &str); 2] = [(0x0102_1994, "tmpfs"), (0x8584_58f6, "ramfs")];

/// Creates the directory durably, and warns if its contents would not survive a reboot.
pub(super) fn prepare(directory: &Path) -> io::Result<()> {
    common::durable::create_dir_all(directory)?;
    if directory.join(backup::RESTORE_MARKER).try_exists()? {
        let what = "restore_incomplete: a restore into this directory has not finished; repeat it";
        return Err(io::Error::other(what));
    }
    // `log/` may be a mount point or a symbolic link.
    for path in [directory, &directory.join("log")] {
        if let Some(kind) = volatile_file_system(path) {
            let path = path.display();
            tracing::warn!("volatile_storage: {path} is on {kind}: a reboot loses its data");
            break;
        }
    }
    Ok(())
}

fn volatile_file_system(path: &Path) -> Option<&'static str> {
    let found = rustix::fs::statfs(path).ok()?.f_type as u32;
    VOLATILE.into_iter().find_map(|(magic, name)| (magic == found).then_some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_is_told_from_other_file_systems() {
        assert_eq!(volatile_file_system(Path::new("/dev/shm")), Some("tmpfs"));
        assert_eq!(volatile_file_system(Path::new("/proc")), None);
    }
}

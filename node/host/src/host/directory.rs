//! Prepares the data directory when a node starts.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// File systems that live in memory, by their `f_type` in statfs(2).
const VOLATILE: [(u32, &str); 2] = [(0x0102_1994, "tmpfs"), (0x8584_58f6, "ramfs")];

/// File systems that write every change to new blocks, so that preallocated segments reserve nothing.
const COPY_ON_WRITE: [(u32, &str); 3] =
    [(BTRFS, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs")];
const BTRFS: u32 = 0x9123_683e;

/// Creates the directory durably, and warns about a file system that does not suit a log.
pub(super) fn prepare(directory: &Path) -> io::Result<()> {
    common::durable::create_dir_all(directory)?;
    if directory.join(cli_support::layout::RESTORE_MARKER).try_exists()? {
        let what = "restore_incomplete: a restore into this directory has not finished; repeat it";
        return Err(io::Error::other(what));
    }
    // `log/` may be a mount point or a symbolic link.
    let paths = [directory, &directory.join("log")];
    let find =
        |kinds| paths.iter().find_map(|path| Some((path.display(), file_system_in(kinds, path)?)));
    if let Some((path, kind)) = find(&VOLATILE) {
        tracing::warn!("volatile_storage: {path} is on {kind}: a reboot loses its data");
    }
    if let Some((path, kind)) = find(&COPY_ON_WRITE) {
        tracing::warn!(
            "copy_on_write_storage: {path} is on {kind}, where the log cannot reserve its space: \
             commits stop when other data or snapshots fill the file system"
        );
    }
    for path in paths.into_iter().filter(|path| file_system_type(path) == Some(BTRFS)) {
        if let Err(error) = disable_copy_on_write(path) {
            tracing::warn!("cannot set the attribute C on {}: {error}", path.display());
        }
    }
    Ok(())
}

/// As `chattr +C`: files created from now on are overwritten in place, unless a snapshot shares their blocks.
fn disable_copy_on_write(directory: &Path) -> io::Result<()> {
    let file = File::open(directory)?;
    Ok(ioctl_setflags(&file, ioctl_getflags(&file)? | IFlags::NOCOW)?)
}

fn file_system_in(kinds: &[(u32, &'static str)], path: &Path) -> Option<&'static str> {
    let found = file_system_type(path)?;
    kinds.iter().find_map(|(magic, name)| (*magic == found).then_some(*name))
}

fn file_system_type(path: &Path) -> Option<u32> {
    Some(rustix::fs::statfs(path).ok()?.f_type as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_is_told_from_other_file_systems() {
        assert_eq!(file_system_in(&VOLATILE, Path::new("/dev/shm")), Some("tmpfs"));
        assert_eq!(file_system_in(&VOLATILE, Path::new("/proc")), None);
    }
}

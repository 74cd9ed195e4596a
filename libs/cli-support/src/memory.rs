//! How much memory this process may use, and how much it does.

use std::fs::read_to_string;
use std::path::Path;

use common::internal::MemoryBudget;

use crate::process::rss_bytes;

/// The lowest of the host's memory and the limits of the process's cgroups.
#[must_use]
pub fn available() -> MemoryBudget {
    available_under(Path::new("/")).map_or(MemoryBudget::UNLIMITED, MemoryBudget::new)
}

/// `None` without a limit.
#[must_use]
pub fn status(budget: MemoryBudget) -> Option<status::Memory> {
    Some(status::Memory { budget_bytes: budget.bytes()?, resident_bytes: rss_bytes()? })
}

fn available_under(root: &Path) -> Option<u64> {
    let read = |path: &Path| read_to_string(root.join(path)).unwrap_or_default();
    let info = read("proc/meminfo".as_ref());
    let kib = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let mut limits = Vec::from_iter(kib.and_then(number).map(|kib| kib << 10));
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, group, file) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", group, "memory.max"),
            [_, "memory", group] => ("sys/fs/cgroup/memory", group, "memory.limit_in_bytes"),
            _ => continue,
        };
        // A parent's limit applies too, and a container may have its own group mounted as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            limits.extend(number(&read(&Path::new(mount).join(group).join(file))));
        }
    }
    limits.into_iter().min()
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[test]
fn the_lowest_limit_applies() {
    let root = tempfile::tempdir().unwrap();
    for (file, text, expected) in [
        ("proc/self/cgroup", "4:memory:/docker/1\n0::/pods/a\n", None),
        ("proc/meminfo", "MemTotal:   9 kB\nMemFree: 1 kB\n", Some(9216)),
        ("sys/fs/cgroup/pods/a/memory.max", "max\n", Some(9216)),
        ("sys/fs/cgroup/pods/memory.max", "8000\n", Some(8000)),
        ("sys/fs/cgroup/pods/a/memory.max", "7000\n", Some(7000)),
        ("sys/fs/cgroup/memory/memory.limit_in_bytes", "6000\n", Some(6000)),
    ] {
        let path = root.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        assert_eq!(available_under(root.path()), expected, "{file}");
    }
}

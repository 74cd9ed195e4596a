//! Replaces log directories so that a crash at any point loses nothing.
//!
//! 1. Write every new log to `log.partial`, and check that it opens.
//! 2. Rename each to `log.damaged-N`.
//! 3. Exchange each with `log` atomically.
//!
//! Before the first exchange, a repeated command starts over. After it, nodes halt with `register_behind`,
//! and a repeated command does the remaining exchanges. Only `log.partial` is ever deleted.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, anyhow};
use cli_support::exit::Failure;
use common::Version;
use common::durable::{create_dir_all, sync_parent};
use logserver::format::inspect::REGISTER_COPY_FILE;
use logserver::open_read_only;
use logserver::salvage::Target;
use millrace_host::small_file;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::input::{Inputs, Local, Summary, lock, survey};
use crate::kept::{kept_path, last_number};

/// Has `write` fill new logs and swaps them in. Returns its result and where the old logs are kept.
pub(crate) fn replace_logs(
    locals: &[&Local],
    write: impl FnOnce(&[Target]) -> io::Result<Version>,
) -> Result<(Version, Vec<String>)> {
    let (mut logs, mut targets, mut locks) = (Vec::new(), Vec::new(), Vec::new());
    for local in locals {
        let log = local.directory.join("log");
        if local.lock.is_none() {
            create_like(&log, &local.directory)?;
            locks.push(lock(&log)?);
        }
        let log = renamable(&log)?;
        let path = log.with_added_extension("partial");
        if path.try_exists()? {
            fs::remove_dir_all(&path)?;
        }
        create_like(&path, &log)?;
        locks.push(lock(&path)?);
        targets.push(Target { node: local.node, path });
        logs.push(log);
    }
    let end = write(&targets).context("salvage_failed: no log was replaced")?;
    for Target { node, path } in &targets {
        open_read_only(path, *node)
            .map_err(|halt| anyhow!("salvage_failed: {}: {}", path.display(), halt.detail))?;
    }
    for (log, target) in logs.iter().zip(&targets) {
        // After a crash, a repeated command may have no other source for the cluster's settings.
        if let Ok(copy) = fs::read(log.join(REGISTER_COPY_FILE)) {
            small_file::replace(&target.path, REGISTER_COPY_FILE, &copy)?;
        }
        fs::rename(&target.path, kept_path(log, last_number(log)? + 1))?;
        sync_parent(log)?;
    }
    Ok((end, logs.iter().map(|log| exchange(log)).collect::<Result<_>>()?))
}

/// Swaps in an empty log. Returns where the old one is kept.
pub(crate) fn set_aside(local: &Local) -> Result<String> {
    let log = renamable(&local.directory.join("log"))?;
    create_like(&kept_path(&log, last_number(&log)? + 1), &log)?;
    exchange(&log)
}

/// Whether some logs of one salvage were swapped in and others were not.
pub(crate) fn is_interrupted(inputs: &Inputs) -> bool {
    inputs.logs.iter().any(|log| is_pending(log, &inputs.logs))
}

/// Does the remaining exchanges. Returns where the old logs are kept.
pub(crate) fn resume(inputs: &mut Inputs) -> Result<Vec<String>> {
    let mut kept = Vec::new();
    for index in 0..inputs.logs.len() {
        let old = &inputs.logs[index];
        if !is_pending(old, &inputs.logs) {
            continue;
        }
        let (node, cluster) = (old.id(), old.cluster.clone());
        let directory = inputs.local(node)?.directory.clone();
        let log = fs::canonicalize(directory.join("log"))?;
        kept.push(exchange(&log)?);
        let local =
            Local { node, lock: Some(lock(&log)?), survey: survey(&directory, node)?, directory };
        inputs.logs[index] = Summary::of(&local, cluster)?;
        inputs.locals.insert(node, local);
    }
    Ok(kept)
}

fn is_pending(log: &Summary, logs: &[Summary]) -> bool {
    logs.iter().any(|other| log.staged == Some((other.member_of, other.last)))
}

/// Resolves symbolic links, and refuses a mount point.
fn renamable(log: &Path) -> Result<PathBuf> {
    let log = fs::canonicalize(log)?;
    if fs::metadata(&log)?.dev() != fs::metadata(log.join(".."))?.dev() {
        return Err(Failure::refused(format!(
            "recover_mount_point: {} cannot be renamed; make it a symbolic link to a subdirectory \
                 of that file system",
            log.display()
        ))
        .into());
    }
    Ok(log)
}

fn exchange(log: &Path) -> Result<String> {
    let kept = kept_path(log, last_number(log)?);
    renameat_with(CWD, &kept, CWD, log, RenameFlags::EXCHANGE).with_context(|| {
        format!("salvage_failed: cannot exchange {} and {}", kept.display(), log.display())
    })?;
    sync_parent(log)?;
    Ok(kept.display().to_string())
}

/// Creates a directory with the owner and mode of `model`.
fn create_like(path: &Path, model: &Path) -> Result<()> {
    create_dir_all(path).with_context(|| format!("salvage_failed: {}", path.display()))?;
    let model = fs::metadata(model)?;
    // Only root may change the owner, and only root needs to.
    let _ = chown(path, Some(model.uid()), Some(model.gid()));
    Ok(fs::set_permissions(path, model.permissions())?)
}

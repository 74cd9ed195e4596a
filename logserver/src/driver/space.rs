//! Waits for space where preallocation cannot reserve it.
//!
//! On a copy-on-write file system, overwriting a segment or renaming it needs new blocks and can fail with
//! ENOSPC. Such a call is repeated until it succeeds; a write with `RWF_DSYNC` is repeated whole. A failed
//! `fdatasync` is never repeated, because the kernel may have dropped the data (D3).

use std::sync::atomic::Ordering;
use std::time::Duration;

use common::disk::{DiskError, DiskOp, DiskOutput};

use super::shared::Shared;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats `attempt` while it finds no space, or until the driver closes.
#[expect(clippy::disallowed_methods, reason = "a thread of the driver, which may block")]
pub(super) fn when_space_allows<T>(
    shared: &Shared,
    mut attempt: impl FnMut() -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    let mut result = attempt();
    if !matches!(result, Err(DiskError::Full)) {
        return result;
    }
    tracing::warn!(
        code = "disk_full",
        "the file system has no space for a write; waiting for some"
    );
    shared.waiting_for_space.fetch_add(1, Ordering::Relaxed);
    while matches!(result, Err(DiskError::Full)) && !shared.log.is_closed() {
        std::thread::sleep(RETRY_INTERVAL);
        result = attempt();
    }
    shared.waiting_for_space.fetch_sub(1, Ordering::Relaxed);
    if matches!(result, Err(DiskError::Full)) {
        // No later write may succeed once this one is abandoned (D3).
        shared.directory.fail_for_lack_of_space();
    }
    result
}

/// Executes a directory operation and waits for space if necessary. `Create` does not wait, because the log
/// handles its `Full` error.
pub(super) fn run_directory_op(shared: &Shared, op: &DiskOp) -> Result<DiskOutput, DiskError> {
    match op {
        DiskOp::Create { .. } => shared.directory.carry_out(op),
        _ => when_space_allows(shared, || shared.directory.carry_out(op)),
    }
}

//! The cursors that a scan or a job takes by itself. They expire, and do not prevent a deletion.

use common::retention::{Expiry, Retention};

/// Starts their names.
pub const TEMPORARY_CURSORS: &str = "scan-";

/// The name of the lowest other cursor.
#[must_use]
pub fn lasting_cursor(retention: &Retention) -> Option<&str> {
    let lasting = retention.cursors.iter().filter(|(name, cursor)| {
        !(name.starts_with(TEMPORARY_CURSORS)
            && cursor.expiry == Expiry::Drop
            && cursor.lease_ms > 0)
    });
    lasting.min_by_key(|(_, cursor)| cursor.through).map(|(name, _)| name.as_str())
}

//! What depends on a PostgreSQL server's release and notation.

use anyhow::Result;

use crate::checkpoint::Point;
use crate::live::database::unexpected;
use crate::lsn::Lsn;

/// The first versions with failover slots, and with generated columns in publications.
pub(super) const FAILOVER_VERSION: u32 = 17;

pub(super) const GENERATED_VERSION: u32 = 18;

pub(super) fn parse_point(lsn: String) -> Result<Point> {
    Lsn::try_from(lsn).map(Point::Lsn).map_err(|_| unexpected("an invalid LSN"))
}

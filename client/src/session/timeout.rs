//! Response timeouts.

use common::Cx;

/// A response timeout is doubled at most this many times.
pub(super) const PATIENCE_DOUBLINGS_MAX: u32 = 5;

/// The response timeout in ms after this many timeouts. It doubles each time, because with a fixed timeout a
/// response that always takes longer would never be accepted.
pub(super) fn patience_ms(cx: &Cx<'_>, timeouts: u32) -> u64 {
    cx.knobs.client_timeout_ms << timeouts.min(PATIENCE_DOUBLINGS_MAX)
}

//! Keeps this replica complete.
//!
//! - [`scrub`] finds corrupt blocks, and [`block`] repairs them in place
//! - [`catch_up`] fetches missed versions, which [`copy`] serves on the other replicas
//! - `suffix_check` keeps a catch-up from dropping the last intact copy of a block
//! - [`moves`] fetches the streams that a change of placement adds
//! - [`copying`] holds the catch-up, rebuild or move that is running
//! - `follower` sends the requests of a catch-up, a rebuild or a move, and collects the responses
//! - `trim_stamps` remembers which of its sources' trims a follower has
//! - [`rebuild`] discards damage that block repair cannot fix, so that catching up replaces it
//! - [`trim_sync`] restores trims that a restarted replica lacks

pub(super) mod block;
pub(super) mod catch_up;
pub(super) mod copy;
pub(super) mod copying;
pub(in crate::role) mod follower;
pub(super) mod moves;
pub(super) mod rebuild;
pub(super) mod scrub;
mod suffix_check;
mod trim_stamps;
pub(super) mod trim_sync;

//! Which nodes a cluster has, and how streams and keys are assigned to them.

pub mod configuration;
pub mod connectivity;
mod extension;
pub mod joined;
pub mod membership;
pub mod placement;
pub mod register;
pub(crate) mod shares;
mod slots;

//! Which nodes a cluster has, and how streams and keys are assigned to them.

pub mod configuration;
pub mod connectivity;
mod extension;
#[doc(hidden)]
pub(crate) mod feature;
pub mod joined;
pub mod membership;
pub mod placement;
#[doc(hidden)]
pub(crate) mod record;
pub mod register;
pub(crate) mod shares;
mod slots;

//! How the roles report to oracles and metrics, and how the simulator injects bugs into them.

pub(crate) mod bug;
pub(crate) mod mark;
pub(crate) mod note;

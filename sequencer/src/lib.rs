//! The sequencer, which issues versions, and the leader, which runs recoveries.
//!
//! ```text
//!                 versions::Sequencer                      leader::Leader
//! proxies --VersionRequest--> (previous, version)   register, log servers, nodes --> epochs
//! ```
//!
//! They are separate state machines because their lifetimes differ. The sequencer is recruited like every
//! other role and ends with its epoch. The leader creates the epochs and outlives them.
#![forbid(unsafe_code)]

pub mod leader;
pub mod versions;

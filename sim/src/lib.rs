//! The simulator: a cluster of real nodes and real clients in one thread, one seed, virtual time.

#![forbid(unsafe_code)]

mod archive;
pub mod atlas;
mod auditor;
mod bad_disk;
mod bandwidth;
mod by_node;
pub mod clock;
pub mod cluster;
mod costs;
pub mod damage;
pub mod disk;
pub mod edits;
pub mod explore;
pub mod faults;
pub mod harness;
mod identities;
#[cfg(feature = "kafka")]
mod kafka;
mod lags;
pub mod layout;
pub mod network;
pub mod observe;
pub mod oracle;
pub mod process;
pub mod random;
pub mod register;
mod released;
mod repairs;
pub mod run;
mod services;
pub mod shrink;
pub mod swarm;
mod tables;
mod tasks;
pub mod timeline;
pub mod trace;
pub mod traffic;
pub mod workload;
pub mod world;

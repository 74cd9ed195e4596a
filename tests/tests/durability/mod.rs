//! Acknowledged records survive disk damage and upgrades, on real processes.
//!
//! | tests | subject | script |
//! |---|---|---|
//! | [`table`] | file x damage x stop x replicas | `scripts/damage` |
//! | [`scenarios`] | damage that needs a particular sequence of restarts | |
//! | [`history`] | files of streams that have moved to a log server | |
//! | [`archive`] | a stored archive, and an earlier client | `scripts/upgrade` |
//! | [`salvage`] | damaged logs with evictions | |
//! | [`unknown_format`] | files written by a newer release | |
//! | [`fixtures`] | stored data directories of earlier releases | `scripts/upgrade-fixture` |
//! | [`mixed_versions`] | old and new binaries together; not in CI | `scripts/upgrade` |
//!
//! Everything goes through the command line, so the same code drives any release.

mod archive;
mod damage;
pub(crate) mod deployment;
pub(crate) mod fixtures;
mod history;
mod kafka_load;
mod layout;
mod mixed_versions;
mod model;
mod outcome;
mod projection;
mod salvage;
mod scenarios;
mod table;
mod template;
mod unknown_format;

//! The tests on real processes, in one executable, so that their generic code is compiled and linked once.
//!
//! A test that needs root or a server is always compiled, and is ignored unless its cargo feature is on.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

mod cli;
mod cluster;
mod durability;
mod faults;
mod ingest;
mod kafka;
mod node;
mod operate;
mod register_contract;
mod sdk;
mod sql;

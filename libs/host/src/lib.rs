//! Runs a node in a process: [`host::Host`] connects a `node::Node` to sockets, the disk, the register and
//! the clocks.
//!
//! Programs use this crate through the re-exports of `millrace`. Hidden items exist for its command line
//! only, and may change in any release.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod access;
mod api;
pub mod definition;
mod health;
pub mod host;
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
pub mod member;
pub mod register;
#[doc(hidden)]
pub mod small_file;
#[doc(hidden)]
pub mod stderr;
mod table_store;
mod worker;

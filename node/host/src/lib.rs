//! Runs a node in a process: [`host::Host`] connects a `node::Node` to sockets, the disk, the register and
//! the clocks.
//!
//! Programs use this crate through the re-exports of `millrace`. Hidden items exist for its command line
//! only, and may change in any release.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod access;
mod clock;
pub mod definition;
mod health;
pub mod host;
#[doc(hidden)]
pub mod http;
mod identity;
#[doc(hidden)]
pub mod member;
mod own_client;
pub mod register;
#[doc(hidden)]
pub mod small_file;
#[doc(hidden)]
pub mod stderr;
mod validity;
mod worker;

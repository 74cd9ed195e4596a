//! The server around a node, and the command line around both.
//!
//! ```text
//! cli ----> serve: host::Host = node::Node + sockets + disk + register + clocks
//!     `---> every other verb: client::Client over TCP or QUIC, or the log directory offline (inspect)
//! ```
#![forbid(unsafe_code)]

mod access;
pub mod cli;
pub mod definition;
mod health;
pub mod host;
mod http;
mod member;
pub mod register;
mod small_file;
mod stderr;

pub use ingest;

//! The command line, and the libraries for embedding a node or an ingester.
//!
//! `serve` runs a node, as [`host::Host`] does. `inspect` and `cluster recover` work on a data directory. The
//! other commands are clients of a cluster.
#![forbid(unsafe_code)]

pub mod cli;

pub use ingest;
pub use millrace_host::{definition, host, register};

//! `millrace._native`: the Rust client's calls, for the Python package in `python/millrace`.
//!
//! A method that waits returns a `Call`, which the calling thread or its event loop polls. Rust's
//! threads never touch the interpreter, and application callbacks never run on top of Rust frames, so the
//! interpreter can exit while calls are pending. Results are tuples, which the package gives names.
#![cfg(feature = "extension")]
#![forbid(unsafe_code)]

mod call;
mod connection;
mod consume;
mod convert;
mod database;
mod rows;
mod tables;
mod transaction;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::call::{Call, Notifier};
    #[pymodule_export]
    use crate::consume::{Checkpointer, Feed, Reader, Service};
    #[pymodule_export]
    use crate::database::{Database, Stream, Table, connect};
    #[pymodule_export]
    use crate::rows::Rows;
    #[pymodule_export]
    use crate::tables::TableReader;
    #[pymodule_export]
    use crate::transaction::{Attempts, Commit, Transaction};

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}

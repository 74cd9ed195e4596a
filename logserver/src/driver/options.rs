//! How to open a log directory, and why that can fail.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// How to open a directory.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The engine. `None` chooses io_uring if the system allows it, and plain system calls otherwise.
    pub engine: Option<EngineKind>,
    /// The barrier; `None` measures both at start-up.
    pub barrier: Option<Barrier>,
    /// Use the page cache even if the file system supports `O_DIRECT`.
    pub buffered: bool,
    /// The limit on the total size of the log's files. With `None`, only the file system limits it.
    pub quota_bytes: Option<u64>,
    /// Free bytes of the file system that the log must leave unused.
    pub reserve_free_bytes: u64,
}

/// Why a directory could not be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Another process, or another driver in this process, has it open.
    #[error("the log directory {} is in use by another process", directory.display())]
    Locked {
        /// The directory.
        directory: PathBuf,
    },
    /// A system call failed.
    #[error("can't {call}: {source}")]
    Io {
        /// The operation that failed.
        call: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}

/// How the driver issues reads and writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EngineKind {
    /// `io_uring`.
    Ring,
    /// `pwrite` and `pread`.
    Plain,
}

/// How written bytes become durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Barrier {
    /// Writes, then `fdatasync`.
    InlineFdatasync,
    /// Writes with `RWF_DSYNC`.
    Dsync,
}

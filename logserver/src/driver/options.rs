//! How to open a log directory, and why that can fail.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// How to open a directory.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The engine; `None` takes the ring where the system allows it, otherwise plain files.
    pub engine: Option<EngineKind>,
    /// The barrier; `None` measures both at start-up.
    pub barrier: Option<Barrier>,
    /// Go through the page cache even where the file system takes `O_DIRECT`.
    pub buffered: bool,
    /// Bytes that all files together may have; `None` leaves it to the file system.
    pub quota_bytes: Option<u64>,
    /// Bytes of the file system that are left to others.
    pub reserve_free_bytes: u64,
}

/// Why a directory could not be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Another process has it open, or another driver of this one.
    #[error("the log directory {} is in use by another process", directory.display())]
    Locked {
        /// The directory.
        directory: PathBuf,
    },
    /// A system call failed.
    #[error("can't {call}: {source}")]
    Io {
        /// What was tried.
        call: &'static str,
        /// The system's answer.
        source: io::Error,
    },
}

/// How bytes get to the files.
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

//! File names in the directory of a node or of a local cluster.

use std::path::{Path, PathBuf};

/// Holds a node's address while it is serving.
pub const ADDRESS_FILE: &str = "address";
/// The configuration of a local cluster.
pub const DEFINITION_FILE: &str = "cluster.toml";
/// A client's addresses and certificates, as `millrace cluster init` writes them.
pub const CLIENT_FILE: &str = "millrace-client.toml";
/// A file in a data directory that keeps a node from starting until the restore is complete.
pub const RESTORE_MARKER: &str = "restore.incomplete";

/// The development certificate's directory of a node.
#[must_use]
pub fn development_tls(directory: &Path) -> PathBuf {
    directory.join("tls")
}

/// The data directory of a node of a local cluster.
#[must_use]
pub fn node_directory(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("node-{id}"))
}

/// The file that receives the stderr of a node of a local cluster.
#[must_use]
pub fn log_file(directory: &Path, id: u64) -> PathBuf {
    node_directory(directory, id).with_extension("log")
}

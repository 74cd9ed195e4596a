//! The identity of a node, as a manifest lists it among the owners.

use super::Codec;

/// Tells a node from a copy of it. No file has it, because a copy would have that file too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Home {
    /// Identifies the data directory in its file system.
    pub directory: u64,
    /// A hash of the node's address in its cluster. Zero in an owner matches any.
    pub address: u32,
    /// A hash of the id of a cluster that `cluster fork` has made, and zero in any other.
    pub fork: u32,
}

impl Codec for Home {
    fn put(&self, out: &mut Vec<u8>) {
        self.directory.put(out);
        self.address.put(out);
        self.fork.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            directory: u64::take(input)?,
            address: u32::take(input)?,
            fork: u32::take(input)?,
        })
    }
}

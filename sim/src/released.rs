//! Released names of items that have been renamed. They keep working, and are hidden from the documentation.

use common::NodeId;

use crate::atlas::Atlas;
use crate::disk::Disk;

pub(crate) mod faults {
    pub use crate::faults::has_replacement as has_heir;
}

#[doc(hidden)]
impl Atlas {
    pub fn mended(&mut self, node: NodeId, disk: &Disk) {
        self.repaired(node, disk);
    }
}

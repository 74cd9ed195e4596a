//! Test support: an in-memory disk that guarantees only what the contract in [`common::disk`] requires, and a
//! rig that drives one log server on it.

mod disk;
#[cfg(test)]
pub(crate) mod rig;

pub use disk::MemoryDisk;

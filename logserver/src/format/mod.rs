//! The bytes of a log directory, as pure code: encoding, decoding and judging, never a disk operation.
//!
//! ```text
//! segment-<id>                                                              meta-0, meta-1
//! +--------+------------------+----------+- - -+---------------+---------+   +------------+
//! | header | flush group      | group    |     | footer        | trailer |   | Meta, pages|
//! | page 0 | frame frame ..0 | frame ..0 |     | when sealed   | last pg |   | alternate  |
//! +--------+------------------+----------+- - -+---------------+---------+   +------------+
//!   segment   frame                               segment         segment      meta
//! ```
//!
//! All numbers are little-endian, all checksums crc32c, every structure starts with a magic word and a format
//! version. Each submodule draws its own bytes.
//!
//! - [`frame`]: one version, the unit of the chain
//! - [`segment`]: what stands around the frames of a file
//! - [`contents`]: which blocks a sealed segment holds, and [`rows`], how that is packed
//! - `time_index`, `zones`: the event times and commit times of those blocks
//! - [`meta`]: the little that isn't in the log
//! - [`manifest`], [`witness`]: which frames the log must have
//! - [`scan`]: tells the end of a log from a torn tail and both from rot
//! - [`inspect`]: offline reading of a directory, for people; the only part that opens files
//!
//! # Invariants
//! 1. A frame's hash covers its header, the header covers the block table, the table covers each body, and
//!    the next frame holds the hash: one good frame vouches for all before it.
//! 2. No decoder trusts a length before its checksum and its bounds have been checked; none panics.

pub mod contents;
mod flaw;
pub mod frame;
pub mod inspect;
pub mod manifest;
pub mod meta;
pub mod rows;
#[cfg(test)]
pub(crate) mod sample;
pub mod scan;
pub mod segment;
pub(crate) mod time_index;
mod window;
pub mod witness;
pub(crate) mod zones;

pub use flaw::Flaw;

//! The on-disk format of a log directory: encoding, decoding and validation. Only `inspect` does I/O.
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
//! All numbers are little-endian and all checksums are crc32c. Every structure starts with a magic word and
//! has a format version. Each submodule documents its own layout.
//!
//! - [`frame`]: the blocks of one version; frames form a hash chain
//! - [`segment`]: the header, footer and trailer of a segment file
//! - [`contents`]: the block index of a sealed segment; [`rows`]: the compact tables that it uses
//! - `time_index`, `zones`: the event times and commit times of those blocks
//! - [`meta`]: the state that is kept outside the log: lock, epochs and trims
//! - [`manifest`], [`witness`]: which frames the log must have
//! - `history`, `trims`: the files with the older blocks of streams that have moved here, and what is live
//! - `evictions`: the streams whose oldest blocks are only in the archive
//! - [`scan`]: reads a segment and distinguishes a clean end, a torn tail and corruption
//! - [`inspect`]: offline reports and checks for operators
//! - `flaw`: the prefix that all structures share; `window`: the scanner's buffer; `sample`: test segments
//!
//! # Invariants
//! 1. A frame's hash covers its header, the header covers the block table, and the table covers each body.
//!    The next frame stores that hash, so an intact frame serves as a checksum of all earlier frames.
//! 2. No decoder trusts a length before its checksum and its bounds have been checked, and no decoder panics.

pub mod contents;
pub(crate) mod evictions;
mod flaw;
pub mod frame;
pub(crate) mod history;
pub(crate) mod id_copy;
pub mod inspect;
pub mod manifest;
pub mod meta;
pub(crate) mod packed;
pub mod rows;
#[cfg(test)]
pub(crate) mod sample;
pub mod scan;
pub mod segment;
pub(crate) mod time_index;
mod tracked;
pub(crate) mod trims;
mod window;
pub mod witness;
pub(crate) mod zones;

pub use flaw::Flaw;

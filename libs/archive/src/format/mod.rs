//! The format of an archive.
//!
//! ```text
//! archive/manifests/THOUSAND/NUMBER   created only if absent, and never deleted
//! archive/objects/TERM/RANDOM         data objects, and the pages of the manifests' two tables; immutable
//! archive/holds/ID                    one for each restore that still needs the objects
//! ```
//!
//! A structure is stored as its fields in the order of their declaration. Numbers are little-endian, a `bool`
//! is one byte, a list or string starts with its length as a `u32`, and checksums are crc32c.

mod codec;
pub(crate) mod manifest;
pub(crate) mod object;

pub(crate) use codec::{Codec, decode, encode};

/// The format version of manifests, and thereby of everything that they list.
pub(crate) const FORMAT: u32 = 1;

//! The format of an archive.
//!
//! ```text
//! archive/manifests/THOUSAND/NUMBER   created only if absent, and never deleted
//! archive/objects/NUMBER/RANDOM       the data objects and pages that this manifest added; immutable
//! archive/holds/NAME                  one for each restore or fork that still needs the objects
//! archive/probe                       tests the server's conditional writes
//! ```
//!
//! A structure is stored as its fields in the order of their declaration. Numbers are little-endian, a `bool`
//! is one byte, a list or string starts with its length as a `u32`, and checksums are crc32c.

mod codec;
pub(crate) mod home;
pub(crate) mod index;
pub(crate) mod manifest;
pub(crate) mod object;
pub(crate) mod stream_set;

pub(crate) use codec::{Codec, decode, encode};

/// The format version of manifests, and thereby of everything that they list.
pub(crate) const FORMAT: u32 = 2;

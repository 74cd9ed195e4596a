//! The logic of `millrace serve --api`: a gateway on the Rust SDK that keeps no state for any caller.
//!
//! ```text
//! bytes --encoding--> request --read, write, commit, pull, streams--> millrace_client::Database
//! ```
//!
//! The crate has no I/O, clock or threads of its own, so it runs in the simulator. It is for the node only,
//! and may change in any release; the stable interface is the definition in `sdk/proto`.
#![forbid(unsafe_code)]
#![doc(hidden)]

mod caller;
mod changes;
mod commit;
mod conditions;
mod counters;
mod descriptor;
mod direct;
mod encoding;
mod gateway;
mod json;
mod key_filter;
mod outcome;
mod pull;
mod read;
mod read_slots;
mod read_tables;
mod records;
mod scans;
mod schemas;
mod selection;
mod streams;
#[rustfmt::skip]
#[path = "generated/v1.rs"]
pub mod v1;
mod write;

pub use caller::{Caller, Permission, Unrestricted};
pub use descriptor::Schema;
pub use encoding::{Encoding, Method};
pub use gateway::Gateway;
use millrace_client::{Code, Error};

/// The encoded `FileDescriptorSet`, for reflection.
pub const DESCRIPTOR: &[u8] = include_bytes!("generated/v1.binpb");

fn malformed(detail: impl Into<String>) -> Error {
    Error::new(Code::Malformed, detail)
}

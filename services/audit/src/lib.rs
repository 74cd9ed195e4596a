//! Decides audited transactions again, from the records of the audit stream alone.
//!
//! This crate depends on no other crate of Millrace. It has its own decoder, key ranges and conflict rules,
//! so that it cannot share a bug with the resolver. `docs/src/audit.md` specifies the format and the rules.
//!
//! ```text
//! record --Batch::decode--> Verifier::check --> Report
//!                                 `--> Conflict --> HotKeys
//! ```
#![forbid(unsafe_code)]

mod format;
mod hot_keys;
mod report;
#[cfg(test)]
mod tests;
mod verifier;
mod window;

pub use format::{Batch, Error, FORMAT, Kind, Range, Transaction, Verdict};
pub use hot_keys::HotKeys;
pub use report::{Expected, Gap, GapReason, Mismatch, Position, Report};
pub use verifier::{Conflict, Verifier};
pub use window::Overlap;

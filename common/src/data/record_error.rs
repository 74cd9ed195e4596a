//! The error of decoding records and blocks.

use thiserror::Error;

/// A defect in encoded records.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("record at byte {at}: {what}")]
pub struct RecordError {
    /// The byte offset of the defect.
    pub at: usize,
    /// A description of the defect.
    pub what: &'static str,
}

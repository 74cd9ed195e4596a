//! The client's errors, classified by what the caller should do next.

use common::{Class, Code, Refusal};
use thiserror::Error as ThisError;

/// The reason why a call failed. A commit that ends with any variant except [`Error::Unknown`] has not
/// committed and never will.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
#[must_use]
pub enum Error {
    /// Retry the call. A transaction with reads must read again first.
    #[error("{refusal}")]
    Retry {
        /// The reason.
        refusal: Refusal,
        /// Indexes of the read ranges that conflicted, when the transaction requested a report.
        conflicts: Vec<u32>,
    },
    /// Change the request: the same one fails again.
    #[error("{0}")]
    FixRequest(Refusal),
    /// Retry after an operator has acted or a recovery has ended.
    #[error("{0}")]
    Wait(Refusal),
    /// Data is damaged: an operator must look.
    #[error("{0}")]
    Corrupt(Refusal),
    /// A bug in Millrace.
    #[error("{0}")]
    Internal(Refusal),
    /// The commit may or may not have happened: it had no idempotency id, the id may have expired, its lookup
    /// failed, or the client was closed. A stream deletion also ends this way if it has committed, but not
    /// every proxy has confirmed that it refuses writes.
    #[error("the outcome is unknown: {0}")]
    Unknown(Refusal),
}

impl Error {
    /// Creates the variant that matches the code's class.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Refusal::new(code, detail).into()
    }

    /// The refusal inside.
    #[must_use]
    pub const fn refusal(&self) -> &Refusal {
        match self {
            Self::Retry { refusal, .. }
            | Self::FixRequest(refusal)
            | Self::Wait(refusal)
            | Self::Corrupt(refusal)
            | Self::Internal(refusal)
            | Self::Unknown(refusal) => refusal,
        }
    }

    /// The stable code.
    #[must_use]
    pub const fn code(&self) -> Code {
        self.refusal().code()
    }

    /// Whether the same call may succeed later. False for an unknown outcome, because a retry could commit
    /// twice.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::Retry { .. } | Self::Wait(_))
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal.code().class() {
            Class::Retry => Self::Retry { refusal, conflicts: Vec::new() },
            Class::FixRequest => Self::FixRequest(refusal),
            // The session finds the newer epoch by itself, so the caller only has to wait.
            Class::Wait | Class::Fenced => Self::Wait(refusal),
            Class::Corrupt => Self::Corrupt(refusal),
            Class::Internal => Self::Internal(refusal),
        }
    }
}

//! The error of every call.

use core::fmt;
use std::sync::Arc;

use bytes::Bytes;
use common::Code;

/// Conflicts that a message lists, and bytes that it shows of each key.
const CONFLICTS_SHOWN_MAX: usize = 8;
const KEY_BYTES_SHOWN_MAX: usize = 100;

/// The result of every call.
pub type Result<T, E = Error> = core::result::Result<T, E>;

type Source = dyn core::error::Error + Send + Sync;

/// A failed call. Unless [`Error::is_outcome_unknown`], this call has committed nothing and never will.
#[derive(Clone, Debug)]
pub struct Error {
    cause: client::Error,
    pub(crate) conflicts: Vec<Conflict>,
    application: Option<Arc<Source>>,
}

/// Something that a transaction read and another one then wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Conflict {
    /// One key.
    Key {
        /// The table's name.
        table: Arc<str>,
        /// The key.
        key: Bytes,
    },
    /// A scanned range.
    Range {
        /// The table's name.
        table: Arc<str>,
        /// Inclusive.
        begin: Bytes,
        /// Exclusive; `None` for the end of the table.
        end: Option<Bytes>,
    },
    /// A named lock.
    Lock(Bytes),
    /// The [next offset](crate::Transaction::next_offset) of the stream of this name.
    NextOffset(Arc<str>),
}

impl Error {
    /// Wraps an error of the application, to end a transaction without a commit or a retry.
    ///
    /// ```
    /// use millrace_client::{Code, Error};
    ///
    /// let error = "x".parse::<u64>().map_err(Error::abort).unwrap_err();
    /// assert_eq!(error.code(), Code::Aborted);
    /// assert!(error.downcast_ref::<std::num::ParseIntError>().is_some());
    /// assert_eq!(Error::abort("sold out").to_string(), "226 aborted: sold out");
    /// ```
    pub fn abort(error: impl Into<Box<dyn core::error::Error + Send + Sync>>) -> Self {
        let error: Arc<Source> = error.into().into();
        Self { application: Some(error.clone()), ..Self::new(Code::Aborted, error.to_string()) }
    }

    /// The stable code.
    #[must_use]
    pub const fn code(&self) -> Code {
        self.cause.code()
    }

    /// Whether the same call may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        self.cause.is_retryable()
    }

    /// Whether the transaction may have committed: it was sent, and the cluster then stayed unreachable.
    /// It may also commit later, so a read that does not show it proves nothing.
    #[must_use]
    pub const fn is_outcome_unknown(&self) -> bool {
        matches!(self.cause, client::Error::Unknown(_))
    }

    /// What the last attempt conflicted on.
    #[must_use]
    pub fn conflicts(&self) -> &[Conflict] {
        &self.conflicts
    }

    /// The error that was given to [`Error::abort`].
    #[must_use]
    pub fn downcast_ref<E: core::error::Error + 'static>(&self) -> Option<&E> {
        self.application.as_ref()?.downcast_ref()
    }

    #[doc(hidden)]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        client::Error::new(code, detail).into()
    }

    #[doc(hidden)]
    pub fn detail(&self) -> &str {
        &self.cause.refusal().detail
    }
}

impl From<client::Error> for Error {
    fn from(cause: client::Error) -> Self {
        Self { cause, conflicts: Vec::new(), application: None }
    }
}

impl From<common::Refusal> for Error {
    fn from(refusal: common::Refusal) -> Self {
        client::Error::from(refusal).into()
    }
}

impl core::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)?;
        for (index, conflict) in self.conflicts.iter().take(CONFLICTS_SHOWN_MAX).enumerate() {
            write!(f, "{} {conflict}", if index == 0 { "; conflicts on" } else { "," })?;
        }
        match self.conflicts.len().saturating_sub(CONFLICTS_SHOWN_MAX) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key { table, key } => write!(f, "{table}[{}]", quoted(key)),
            Self::Range { table, begin, end } => {
                write!(
                    f,
                    "{table}[{}..{}]",
                    quoted(begin),
                    end.as_deref().map(quoted).unwrap_or_default()
                )
            }
            Self::NextOffset(stream) => write!(f, "the next offset of {stream}"),
            Self::Lock(name) => write!(f, "lock {}", quoted(name)),
        }
    }
}

fn quoted(key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(KEY_BYTES_SHOWN_MAX));
    format!("\"{}{}\"", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

//! Errors with stable names.

use core::fmt::Display;

use common::{Code, Refusal};

use crate::format::object::Scope;

/// The result of anything that uses the archive.
pub type Result<T, E = Error> = core::result::Result<T, E>;

/// Why the archive could not be written, read or restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {detail}", kind.name())]
#[non_exhaustive]
pub struct Error {
    /// The cause.
    pub kind: ErrorKind,
    /// The object or stream, and what is wrong with it.
    pub detail: String,
    /// The blocks that a missing or damaged object makes unreadable.
    pub(crate) scope: Option<Box<Scope>>,
}

/// The cause of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A request to the bucket failed.
    Unavailable,
    /// The location is invalid or in use, or its server cannot keep an archive.
    Location,
    /// The location has no archive yet.
    NotFound,
    /// A listed object does not exist.
    Missing,
    /// An object has the wrong content.
    Damaged,
    /// A newer release wrote the archive.
    UnknownFormat,
    /// The archive is of another cluster or history.
    Diverged,
    /// Another archiver has taken over.
    Fenced,
    /// The cluster refused a request, or did not respond.
    Cluster,
    /// The version to restore is not archived.
    Version,
    /// Records of the version to restore were trimmed.
    Gap,
    /// The archive belongs to another copy of the cluster.
    Owner,
    /// The archive was moved to another location.
    Moved,
}

impl ErrorKind {
    /// The name that scripts see.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unavailable => "archive_unavailable",
            Self::Location => "archive_location",
            Self::NotFound => "archive_not_found",
            Self::Missing => "archive_missing",
            Self::Damaged => "archive_damaged",
            Self::UnknownFormat => "unknown_format",
            Self::Diverged => "archive_diverged",
            Self::Fenced => "archive_fenced",
            Self::Cluster => "archive_cluster",
            Self::Version => "restore_version",
            Self::Gap => "restore_gap",
            Self::Owner => "archive_owner",
            Self::Moved => "archive_moved",
        }
    }

    /// An error of this kind.
    pub fn with(self, detail: impl Display) -> Error {
        Error { kind: self, detail: detail.to_string(), scope: None }
    }
}

impl Error {
    /// Whether a later attempt can succeed without an operator.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Fenced | ErrorKind::Cluster)
    }

    /// For a client. Released clients know both codes: they retry one, and fail on the other.
    pub(crate) fn refusal(&self) -> Refusal {
        Refusal::new(
            if self.is_transient() { Code::Overloaded } else { Code::Corrupt },
            self.to_string(),
        )
    }

    /// Whether an object is missing or damaged.
    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.kind, ErrorKind::Missing | ErrorKind::Damaged)
    }

    /// Whether known blocks are missing or damaged.
    pub(crate) const fn is_damage(&self) -> bool {
        self.scope.is_some()
    }

    /// Those blocks, or else the error itself.
    pub(crate) fn damaged_scope(&self) -> Result<&Scope> {
        self.scope.as_deref().ok_or_else(|| self.clone())
    }

    /// Names the blocks that are affected, if an object is missing or damaged.
    pub(crate) fn within(self, scope: &Scope) -> Self {
        Self { scope: self.is_lost().then(|| Box::new(scope.clone())), ..self }
    }

    pub(crate) fn outpaced() -> Self {
        ErrorKind::Unavailable.with("objects were replaced faster than they were read")
    }

    pub(crate) fn damaged(object: impl Display, what: impl Display) -> Self {
        ErrorKind::Damaged.with(format_args!("{object}: {what}"))
    }

    pub(crate) fn missing(object: impl Display) -> Self {
        ErrorKind::Missing.with(format_args!("{object} does not exist"))
    }

    pub(crate) fn diverged(what: impl Display) -> Self {
        ErrorKind::Diverged
            .with(format_args!("{what}. The archive is of another cluster or history"))
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Self {
        ErrorKind::Cluster.with(error)
    }
}

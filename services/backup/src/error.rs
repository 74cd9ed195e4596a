//! Errors with stable names.

use core::fmt::Display;

/// Why a backup, a verification or a restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster refused a request, or did not respond.
    #[error(transparent)]
    Cluster(#[from] client::Error),
    /// Anything else, with the detail.
    #[error("{name}: {1}", name = .0.name())]
    Backup(ErrorKind, String),
}

/// The cause of an [`Error::Backup`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The path, URL or an S3 setting is invalid.
    Location,
    /// No S3 credentials were given, or the server refused them.
    Credentials,
    /// The directory or S3 server failed.
    Store,
    /// The location has no complete backup.
    NotFound,
    /// An object is missing.
    Missing,
    /// An object has the wrong content.
    Damaged,
    /// A newer release wrote the backup.
    UnknownFormat,
    /// The cluster's history does not continue the last backup.
    Diverged,
    /// A concurrent backup or prune finished first.
    Conflict,
    /// Trims keep overtaking the backup.
    Overtaken,
    /// The version to restore is after the last backup, or pruned.
    Version,
    /// Records of the version to restore were trimmed before they were copied.
    Gap,
}

impl ErrorKind {
    /// The name that scripts see.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Location => "backup_location",
            Self::Credentials => "backup_credentials",
            Self::Store => "backup_store",
            Self::NotFound => "backup_not_found",
            Self::Missing => "backup_missing",
            Self::Damaged => "backup_damaged",
            Self::UnknownFormat => "unknown_format",
            Self::Diverged => "backup_diverged",
            Self::Conflict => "backup_conflict",
            Self::Overtaken => "backup_overtaken",
            Self::Version => "restore_version",
            Self::Gap => "restore_gap",
        }
    }

    pub(crate) fn with(self, detail: impl Into<String>) -> Error {
        Error::Backup(self, detail.into())
    }
}

impl Error {
    /// The cause, unless it is the cluster.
    #[must_use]
    pub const fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Cluster(_) => None,
            Self::Backup(kind, _) => Some(*kind),
        }
    }

    /// Whether an object is missing or damaged.
    pub(crate) const fn is_lost(&self) -> bool {
        matches!(self.kind(), Some(ErrorKind::Missing | ErrorKind::Damaged))
    }

    pub(crate) fn damaged(object: &str, what: impl Display) -> Self {
        ErrorKind::Damaged.with(format!("{object}: {what}"))
    }

    pub(crate) fn missing(object: &str) -> Self {
        ErrorKind::Missing.with(format!("{object} does not exist"))
    }

    pub(crate) fn diverged(what: impl Display) -> Self {
        ErrorKind::Diverged.with(format!(
            "{what}. The target holds backups of another cluster or history; use a new target"
        ))
    }
}

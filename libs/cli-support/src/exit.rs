//! Exit codes: what a script should do with a command that did not go well.

use std::process::ExitCode;

use common::{Class, Code};

/// How a command ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Exit {
    /// All is well.
    Done = 0,
    /// The answer is no: a wrong row, a conflict, a finding.
    No = 1,
    /// The command line is wrong; the parser says so, too.
    Usage = 2,
    /// The request is refused as it is: fix it.
    Refused = 3,
    /// Not now: no server, no serving epoch, overloaded, disk full. Try again.
    Unavailable = 4,
    /// Data is damaged.
    Corrupt = 5,
    /// A newer epoch or owner has taken over.
    Fenced = 6,
    /// Anything else.
    Failed = 70,
}

/// A failure of the command line's own, which knows its exit code.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct Failure {
    /// How the command ends.
    pub exit: Exit,
    what: String,
}

impl Failure {
    /// The command line is wrong.
    pub fn usage(what: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, what: what.into() }
    }

    /// The user has replied no.
    #[doc(hidden)]
    pub fn declined(what: impl Into<String>) -> Self {
        Self { exit: Exit::No, what: what.into() }
    }

    /// The request is wrong.
    pub fn refused(what: impl Into<String>) -> Self {
        Self { exit: Exit::Refused, what: what.into() }
    }

    /// Data is damaged.
    pub fn corrupt(what: impl Into<String>) -> Self {
        Self { exit: Exit::Corrupt, what: what.into() }
    }

    /// It may work later.
    pub fn unavailable(what: impl Into<String>) -> Self {
        Self { exit: Exit::Unavailable, what: what.into() }
    }
}

/// What `--help` ends with.
pub const HELP: &str = "\
Example:
  millrace quickstart -o json

Exit codes:
  0   success
  1   negative result: a conflict, an expired read version, a broken lane, a wrong row, a declined prompt
  2   invalid command line or configuration
  3   invalid request (unknown stream, key too long, trimmed, ...): fix it
  4   unavailable (no server, recovering, overloaded, disk full, timed out): retry
  5   corrupt data, including any finding of `inspect verify`
  6   fenced by a newer epoch or owner
  70  any other error";

impl Exit {
    /// The exit code of an error code.
    #[must_use]
    pub const fn of(code: Code) -> Self {
        match code.class() {
            Class::Retry if matches!(code, Code::Conflict | Code::TooOld | Code::LaneBroken) => {
                Self::No
            }
            Class::Retry | Class::Wait => Self::Unavailable,
            Class::FixRequest => Self::Refused,
            Class::Fenced => Self::Fenced,
            Class::Corrupt => Self::Corrupt,
            Class::Internal => Self::Failed,
        }
    }

    /// The exit code of a node's halt.
    #[must_use]
    pub fn of_halt(reason: &str) -> Self {
        match reason {
            "stopped" => Self::Done,
            "register_behind" => Self::Corrupt,
            "identity_clash" | "cluster_copy" | "node_removed" | "unknown_format" => Self::Refused,
            "archive_not_found" | "archive_diverged" | "archive_missing" | "archive_location" => {
                Self::Refused
            }
            "corrupt_log" | "corrupt_register" | "corrupt_meta" | "foreign_log" => Self::Corrupt,
            _ => Self::Failed,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

//! PostgreSQL's protocol 3.0, on the messages of `pgwire`.

mod connection;
mod extended;
mod socket;
mod startup;

use std::io;

pub(crate) use self::startup::Server;
use crate::error::Error;

enum Failure {
    /// The client is told, and the session goes on.
    Refused(Error),
    /// The client is told if possible, and the connection ends.
    Fatal(Error),
}

type Outcome<T = ()> = Result<T, Failure>;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Fatal(Error::new("08006", error))
    }
}

fn violation(why: impl core::fmt::Display) -> Failure {
    Failure::Fatal(Error::new("08P01", why))
}

//! What an operation wants from its session. Catalog and retention operations decide without the session.

use common::message::Place;
use common::{StreamId, Version};

use super::state::TrimWork;
use crate::session::request::state::Ask;
use crate::session::results::Response;
use crate::{Error, Transaction};

pub(in crate::session) enum Step {
    Finish(Result<Response, Error>),
    Ask(Ask),
    Locate(StreamId, Place),
    /// With the read version at which it was decided.
    Commit(Transaction, Version),
    /// The operation becomes this trim.
    Trim(TrimWork),
    FollowLedger(Version),
    /// No replica is connected.
    Wait,
}

/// What follows the verdict of [`Step::Commit`].
pub(in crate::session) enum AfterCommit {
    Finish(Result<Response, Error>),
    Continue,
    /// The commit may have taken until the deadline.
    ContinueWithNewDeadline,
    /// After a backoff.
    Retry,
    Trim(TrimWork),
}

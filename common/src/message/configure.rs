//! Messages that change the configuration while serving, and the payload that carries it (protocol 3).

use rkyv::{Archive, Deserialize, Serialize};

use crate::configuration::Reconfiguration;
use crate::{Endpoint, RequestId};

/// Client to leader: change the configuration. The response is `MemberChanged`, once the register holds the
/// request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Configure {
    /// The client's number.
    pub request: RequestId,
    /// What to change.
    pub wanted: Reconfiguration,
}

/// Proxy to leader: one log server has been holding up commits for `degraded_after_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Degraded {
    /// The log server.
    pub server: Endpoint,
    /// The reason.
    pub reason: DegradedReason,
}

/// How a log server holds up commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub enum DegradedReason {
    /// Most batches wait for it alone.
    Slow,
    /// Its disk is full, and the others are not.
    Full,
}

//! Messages that change the configuration while serving, and the payload that carries it (protocol 3).

use rkyv::{Archive, Deserialize, Serialize};

use super::Body;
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

/// The body is frozen, so `min_replicas` is the payload: one byte, or none (protocol 4).
impl Body for Configure {
    fn payload(&self) -> crate::Payload {
        bytes::Bytes::from_iter(self.wanted.min_replicas).into()
    }

    fn take_payload(&mut self, payload: bytes::Bytes) -> Result<(), rkyv::rancor::Error> {
        if payload.len() > 1 {
            let error = std::io::Error::other("the payload has more than one byte");
            return Err(rkyv::rancor::Source::new(error));
        }
        self.wanted.min_replicas = payload.first().copied();
        Ok(())
    }
}

impl Body for Degraded {}

/// For released messages with a `SlotMap`: their bodies are frozen, so the configuration is the payload.
macro_rules! carries_configuration {
    ($name:ty, $($seats:ident).+) => {
        impl Body for $name {
            fn payload(&self) -> crate::Payload {
                self.$($seats).+.encode_configuration().into()
            }

            fn take_payload(&mut self, payload: bytes::Bytes) -> Result<(), rkyv::rancor::Error> {
                let configuration = crate::configuration::Configuration::decode(&payload)?;
                self.$($seats).+.configure(configuration);
                Ok(())
            }
        }
    };
}

carries_configuration!(super::Recruit, plan.seats);
carries_configuration!(super::Serve, plan.seats);
carries_configuration!(super::CatchUp, plan.seats);
carries_configuration!(super::Copy, seats);
carries_configuration!(super::SizedCopy, copy.seats);
carries_configuration!(super::MoveCopy, sized.copy.seats);
carries_configuration!(super::ClusterView, seats);

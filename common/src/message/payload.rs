//! How a message divides into an rkyv body and a payload.
//!
//! A payload holds records, or a field that was added after the body's layout was released.

use bytes::Bytes;
use rkyv::rancor::{Error, Source};

use super::Message;
use crate::configuration::Configuration;
use crate::internal::ClusterId;
use crate::{Payload, TimeRange};

impl Message {
    /// Encodes the fields that the body skips.
    pub(crate) fn payload(&self) -> Payload {
        match self {
            Self::CommitRequest(body) => body.payload.clone(),
            Self::AppendBatch(body) => body.request.payload.clone(),
            Self::CommitBatch(body) => body.request.payload.clone(),
            Self::KafkaCommit(body) => body.request.payload.clone(),
            Self::Push(body) => body.payload.clone(),
            Self::Pulled(body) => body.payload.clone(),
            Self::Copied(body) => body.payload.clone(),
            Self::CopiedWithEvictions(body) => body.copied.payload.clone(),
            Self::CopiedPage(body) => body.copied.payload.clone(),
            Self::FetchedBlock(body) => body.payload.clone(),
            // The bodies with a `SlotMap` are frozen, so the configuration is the payload.
            Self::Recruit(body) => body.plan.seats.encode_configuration().into(),
            Self::Serve(body) => body.plan.seats.encode_configuration().into(),
            Self::CatchUp(body) => body.plan.seats.encode_configuration().into(),
            Self::Copy(body) => body.seats.encode_configuration().into(),
            Self::SizedCopy(body) => body.copy.seats.encode_configuration().into(),
            Self::MoveCopy(body) => body.sized.copy.seats.encode_configuration().into(),
            Self::PagedCopy(body) => body.sized.copy.seats.encode_configuration().into(),
            Self::ClusterView(body) => body.seats.encode_configuration().into(),
            Self::Pull(body) => {
                body.filter.time_range.map(|range| range.encode().into()).unwrap_or_default()
            }
            Self::CatalogExcerpt(body) => Bytes::from(body.encode_properties()).into(),
            Self::ReadRows(body) => body.query.further_keys.clone().into(),
            Self::Rows(body) => body.encode_payload().into(),
            Self::Configure(body) => body.wanted.encode_payload().into(),
            Self::NodeHeartbeat(body) => {
                Bytes::from_iter(body.cluster.iter().flat_map(|id| id.0.to_le_bytes())).into()
            }
            _ => Payload::new(),
        }
    }

    /// The inverse of [`Self::payload`].
    pub(super) fn with_payload(mut self, payload: Bytes) -> Result<Self, Error> {
        let configuration = || Configuration::decode(&payload);
        match &mut self {
            Self::CommitRequest(body) => body.payload = payload.into(),
            Self::AppendBatch(body) => body.request.payload = payload.into(),
            // Memory limits count only the request.
            Self::CommitBatch(body) if body.indexes.len() > body.request.sections.len() => {
                let error = std::io::Error::other("the batch has more indexes than sections");
                return Err(Error::new(error));
            }
            Self::CommitBatch(body) => body.request.payload = payload.into(),
            Self::KafkaCommit(body) => body.request.payload = payload.into(),
            Self::Push(body) => body.payload = payload.into(),
            Self::Pulled(body) => body.payload = payload.into(),
            Self::Copied(body) => body.payload = payload.into(),
            Self::CopiedWithEvictions(body) => body.copied.payload = payload.into(),
            Self::CopiedPage(body) => body.copied.payload = payload.into(),
            Self::FetchedBlock(body) => body.payload = payload.into(),
            Self::Recruit(body) => body.plan.seats.configure(configuration()?),
            Self::Serve(body) => body.plan.seats.configure(configuration()?),
            Self::CatchUp(body) => body.plan.seats.configure(configuration()?),
            Self::Copy(body) => body.seats.configure(configuration()?),
            Self::SizedCopy(body) => body.copy.seats.configure(configuration()?),
            Self::MoveCopy(body) => body.sized.copy.seats.configure(configuration()?),
            Self::PagedCopy(body) => body.sized.copy.seats.configure(configuration()?),
            Self::ClusterView(body) => body.seats.configure(configuration()?),
            Self::Pull(body) => body.filter.time_range = TimeRange::decode(&payload),
            Self::CatalogExcerpt(body) => body.decode_properties(&payload).map_err(Error::new)?,
            Self::ReadRows(body) => body.query.further_keys = payload,
            Self::Rows(body) => body.decode_payload(&payload),
            Self::Configure(body) => body.wanted.decode_payload(&payload)?,
            Self::NodeHeartbeat(body) => {
                body.cluster = payload.first_chunk().map(|id| ClusterId(u128::from_le_bytes(*id)));
            }
            _ => {}
        }
        Ok(self)
    }

    /// Whether the body has checksums that cover the whole payload, which the receiver must verify.
    pub(crate) const fn has_checksums(&self) -> bool {
        matches!(
            self,
            Self::Pulled(_) | Self::Copied(_) | Self::CopiedWithEvictions(_) | Self::CopiedPage(_)
        )
    }
}

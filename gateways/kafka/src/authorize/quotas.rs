//! The policy's limits in the terms of Kafka's client quotas.

use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::describe_client_quotas_response::{EntityData, EntryData, ValueData};
use kafka_protocol::messages::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};

use super::{Guard, Permission};
use crate::message;

const USER: &str = "user";
const MATCH_NAME: i8 = 0;
const MATCH_ANY: i8 = 2;

/// A principal's limits on one broker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// The name.
    pub principal: String,
    /// Bytes that it may produce in a second.
    pub producer_byte_rate: Option<u64>,
    /// Bytes that it may fetch in a second.
    pub consumer_byte_rate: Option<u64>,
}

impl Quota {
    /// `None` means no limit.
    #[must_use]
    pub const fn new(
        principal: String,
        producer_byte_rate: Option<u64>,
        consumer_byte_rate: Option<u64>,
    ) -> Self {
        Self { principal, producer_byte_rate, consumer_byte_rate }
    }

    fn matches(&self, filter: &ComponentData) -> bool {
        let is_named =
            filter.match_type == MATCH_NAME && filter._match.as_deref() == Some(&self.principal);
        filter.entity_type.as_str() == USER && (is_named || filter.match_type == MATCH_ANY)
    }

    fn into_entry(self) -> EntryData {
        let rates = [
            ("producer_byte_rate", self.producer_byte_rate),
            ("consumer_byte_rate", self.consumer_byte_rate),
        ];
        let values = rates.into_iter().filter_map(|(key, rate)| {
            Some(message!(ValueData { key: key.into(), value: rate? as f64 }))
        });
        let user = message!(EntityData {
            entity_type: USER.into(),
            entity_name: Some(self.principal.into())
        });
        message!(EntryData { entity: vec![user], values: values.collect() })
    }
}

impl Guard {
    pub(crate) fn describe_client_quotas(
        &self,
        request: &DescribeClientQuotasRequest,
    ) -> DescribeClientQuotasResponse {
        if let Some(error_code) = self.denial(Permission::DescribeBroker) {
            return message!(DescribeClientQuotasResponse { error_code });
        }
        let entries = self
            .0
            .iter()
            .flat_map(|authorizer| authorizer.quotas())
            .filter(|quota| request.components.iter().all(|filter| quota.matches(filter)))
            .map(Quota::into_entry)
            .filter(|entry| !entry.values.is_empty());
        message!(DescribeClientQuotasResponse {
            entries: Some(entries.collect()),
            error_message: None
        })
    }
}

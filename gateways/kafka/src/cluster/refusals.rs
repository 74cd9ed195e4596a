//! Changes that Millrace makes in another way. Each refusal names that way.

use kafka_protocol::messages::alter_client_quotas_response::{EntityData, EntryData};
use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_response::DeleteAclsFilterResult;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlterPartitionReassignmentsRequest,
    AlterPartitionReassignmentsResponse, CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest,
    DeleteAclsResponse, ListPartitionReassignmentsResponse,
};

use crate::error::Kafka;
use crate::message;

const POLICY: &str =
    "Millrace takes permissions and limits from the file of `millrace serve --policy`";
const PLACEMENT: &str = "Millrace places replicas itself: use `millrace cluster configure`";

macro_rules! refusal {
    ($type:ident, $why:ident) => {
        message!($type {
            error_code: Kafka::PolicyViolation.code(),
            error_message: Some($why.into())
        })
    };
}

pub(crate) fn create_acls(request: &CreateAclsRequest) -> CreateAclsResponse {
    let results = vec![refusal!(AclCreationResult, POLICY); request.creations.len()];
    message!(CreateAclsResponse { results })
}

pub(crate) fn delete_acls(request: &DeleteAclsRequest) -> DeleteAclsResponse {
    let filter_results = vec![refusal!(DeleteAclsFilterResult, POLICY); request.filters.len()];
    message!(DeleteAclsResponse { filter_results })
}

pub(crate) fn alter_client_quotas(request: AlterClientQuotasRequest) -> AlterClientQuotasResponse {
    let entries = request.entries.into_iter().map(|entry| {
        let entity = entry.entity.into_iter().map(|of| {
            message!(EntityData { entity_type: of.entity_type, entity_name: of.entity_name })
        });
        refusal!(EntryData, POLICY).with_entity(entity.collect())
    });
    message!(AlterClientQuotasResponse { entries: entries.collect() })
}

pub(crate) fn alter_reassignments(
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let responses = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|of| {
            refusal!(ReassignablePartitionResponse, PLACEMENT)
                .with_partition_index(of.partition_index)
        });
        message!(ReassignableTopicResponse { partitions: partitions.collect(), name: topic.name })
    });
    message!(AlterPartitionReassignmentsResponse {
        responses: responses.collect(),
        error_message: None
    })
}

/// None can have been started.
pub(crate) fn list_reassignments() -> ListPartitionReassignmentsResponse {
    message!(ListPartitionReassignmentsResponse { error_message: None })
}

//! The policy in the terms of Kafka's ACLs and authorized operations.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::{DescribeAclsRequest, DescribeAclsResponse};

use self::Operation::{
    All, Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
    IdempotentWrite, Read, Write,
};
use super::{Guard, Permission};
use crate::error::Kafka;
use crate::message;
use crate::wire::string;

/// In every field of a filter.
const ANY: i8 = 1;
const ALLOW: i8 = 3;
const PATTERN_MATCH: i8 = 2;
const PATTERN_LITERAL: i8 = 3;
const PATTERN_PREFIXED: i8 = 4;
const OPERATIONS_OMITTED: i32 = i32::MIN;

#[derive(Clone, Copy)]
enum Operation {
    All = 2,
    Read,
    Write,
    Create,
    Delete,
    Alter,
    Describe,
    ClusterAction,
    DescribeConfigs,
    AlterConfigs,
    IdempotentWrite,
}

#[derive(Clone, Copy)]
enum Resource {
    Topic = 2,
    Group,
    Cluster,
    TransactionalId,
}

/// One grant of the policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Acl {
    /// Without Kafka's prefix `User:`.
    pub principal: String,
    /// What the principal may do.
    pub grant: AclGrant,
    /// A name, or a prefix followed by `*`. Ignored for the cluster.
    pub pattern: String,
}

/// A kind of resource, and what may be done with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AclGrant {
    /// Fetch from topics.
    ReadTopic,
    /// Produce to topics.
    WriteTopic,
    /// Everything on topics.
    AdminTopic,
    /// Everything on groups.
    UseGroup,
    /// Everything on transactional ids.
    UseTransactionalId,
    /// See the cluster's brokers and configs.
    DescribeCluster,
    /// Everything on the cluster.
    AdminCluster,
}

impl Acl {
    /// A grant on the resources that match `pattern`.
    #[must_use]
    pub const fn new(principal: String, grant: AclGrant, pattern: String) -> Self {
        Self { principal, grant, pattern }
    }

    /// The resource's type, name and pattern type, and the operation.
    fn in_kafka_terms(&self) -> ((i8, &str, i8), i8) {
        let (resource, operation) = match self.grant {
            AclGrant::ReadTopic => (Resource::Topic, Read),
            AclGrant::WriteTopic => (Resource::Topic, Write),
            AclGrant::AdminTopic => (Resource::Topic, All),
            AclGrant::UseGroup => (Resource::Group, All),
            AclGrant::UseTransactionalId => (Resource::TransactionalId, All),
            AclGrant::DescribeCluster => (Resource::Cluster, Describe),
            AclGrant::AdminCluster => (Resource::Cluster, All),
        };
        let (name, pattern_type) = match (resource, self.pattern.strip_suffix('*')) {
            (Resource::Cluster, _) => ("kafka-cluster", PATTERN_LITERAL),
            (_, None | Some("")) => (self.pattern.as_str(), PATTERN_LITERAL),
            (_, Some(prefix)) => (prefix, PATTERN_PREFIXED),
        };
        ((resource as i8, name, pattern_type), operation as i8)
    }

    fn matches(&self, filter: &DescribeAclsRequest) -> bool {
        let ((resource, name, pattern_type), operation) = self.in_kafka_terms();
        let has_name = |wanted: &str| match (filter.pattern_type_filter, pattern_type) {
            (PATTERN_MATCH, PATTERN_PREFIXED) => wanted.starts_with(name),
            (PATTERN_MATCH, _) => [wanted, "*"].contains(&name),
            _ => wanted == name,
        };
        [ANY, resource].contains(&filter.resource_type_filter)
            && [ANY, PATTERN_MATCH, pattern_type].contains(&filter.pattern_type_filter)
            && [ANY, operation].contains(&filter.operation)
            && [ANY, ALLOW].contains(&filter.permission_type)
            && filter.resource_name_filter.as_deref().is_none_or(has_name)
            && filter.host_filter.as_deref().is_none_or(|host| host == "*")
            && filter
                .principal_filter
                .as_deref()
                .is_none_or(|of| of.strip_prefix("User:") == Some(&self.principal))
    }
}

impl Guard {
    pub(crate) fn describe_acls(&self, request: &DescribeAclsRequest) -> DescribeAclsResponse {
        let Some(authorizer) = &self.0 else {
            let error_message =
                Some("this node has no policy; see `millrace serve --policy`".into());
            return message!(DescribeAclsResponse {
                error_code: Kafka::SecurityDisabled.code(),
                error_message
            });
        };
        if let Some(error_code) = self.denial(Permission::DescribeBroker) {
            return message!(DescribeAclsResponse { error_code });
        }
        let (acls, mut resources) = (authorizer.acls(), BTreeMap::<_, Vec<_>>::new());
        for acl in acls.iter().filter(|acl| acl.matches(request)) {
            let ((resource, operation), principal) =
                (acl.in_kafka_terms(), format!("User:{}", acl.principal).into());
            resources.entry(resource).or_default().push(message!(AclDescription {
                principal,
                host: "*".into(),
                operation,
                permission_type: ALLOW
            }));
        }
        let resources = resources.into_iter().map(|((resource_type, name, pattern_type), acls)| {
            message!(DescribeAclsResource {
                resource_type,
                resource_name: string(name),
                pattern_type,
                acls
            })
        });
        message!(DescribeAclsResponse { resources: resources.collect(), error_message: None })
    }

    pub(crate) fn topic_operations(&self, is_wanted: bool, topic: &str) -> i32 {
        self.operations(
            is_wanted,
            &[
                (Permission::DescribeTopic(topic), &[Describe, DescribeConfigs]),
                (Permission::ReadTopic(topic), &[Read]),
                (Permission::WriteTopic(topic), &[Write]),
                (Permission::AdminTopic(topic), &[Create, Delete, Alter, AlterConfigs]),
            ],
        )
    }

    pub(crate) fn group_operations(&self, is_wanted: bool, group: &str) -> i32 {
        self.operations(
            is_wanted,
            &[
                (Permission::DescribeGroup(group), &[Describe, DescribeConfigs]),
                (Permission::UseGroup(group), &[Read, Delete, AlterConfigs]),
            ],
        )
    }

    pub(crate) fn cluster_operations(&self, is_wanted: bool) -> i32 {
        self.operations(
            is_wanted,
            &[
                (Permission::DescribeBroker, &[Describe, DescribeConfigs]),
                (Permission::IdempotentWrite, &[IdempotentWrite]),
                (Permission::AlterBroker, &[Create, Alter, ClusterAction, AlterConfigs]),
            ],
        )
    }

    fn operations(&self, is_wanted: bool, table: &[(Permission<'_>, &[Operation])]) -> i32 {
        if !is_wanted {
            return OPERATIONS_OMITTED;
        }
        let allowed = table.iter().filter(|(permission, _)| self.shows(*permission));
        allowed.flat_map(|(_, operations)| *operations).fold(0, |bits, of| bits | 1 << *of as i32)
    }
}

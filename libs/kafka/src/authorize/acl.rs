//! The policy in the terms of Kafka's ACLs.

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
}

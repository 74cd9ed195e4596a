//! The policy for Kafka clients. A topic has the permissions of the stream with its name.

use std::net::SocketAddr;

use kafka::{Authorizer, Permission};
use rustls::pki_types::CertificateDer;

use super::policy::{Operation, is_reserved};
use super::{Access, Caller, Denied, Principal, Protocol};

struct Connection {
    access: Access,
    caller: Caller,
}

impl kafka_listener::Policy for Access {
    fn authorizer(
        &self,
        remote: SocketAddr,
        certificates: &[CertificateDer<'_>],
        user: Option<&str>,
    ) -> Box<dyn Authorizer> {
        let principal = user
            .map_or_else(|| self.identify(certificates), |user| Principal::Named(user.to_owned()));
        let caller = Caller { principal, protocol: Protocol::Kafka, remote };
        Box::new(Connection { access: self.clone(), caller })
    }
}

impl Authorizer for Connection {
    fn allows(&self, permission: Permission<'_>) -> bool {
        let grants = self.access.grants(&self.caller.principal);
        match permission {
            Permission::DescribeTopic(topic) => grants.allows(Operation::Describe, topic),
            Permission::ReadTopic(topic) => grants.allows(Operation::Read, topic),
            Permission::WriteTopic(topic) => grants.allows(Operation::Write, topic),
            // The partitions of `__snapshot` would take the names of other streams' snapshots.
            Permission::AdminTopic(topic) => {
                !is_reserved(topic)
                    && !is_reserved(&format!("{topic}/"))
                    && grants.allows(Operation::Admin, topic)
            }
            Permission::DescribeGroup(group) => grants.monitors() || grants.uses_group(group),
            Permission::UseGroup(group) => grants.uses_group(group),
            Permission::DescribeTransactionalId(id) => {
                grants.monitors() || grants.uses_transactional_id(id)
            }
            Permission::UseTransactionalId(id) => grants.uses_transactional_id(id),
            Permission::IdempotentWrite => grants.writes(),
            // Defaults and limits, which Kafka Streams reads at start.
            Permission::DescribeBroker => grants.is_listed,
            Permission::AlterBroker => grants.cluster_admin,
        }
    }

    fn record_denial(&self, permission: Permission<'_>) {
        let topic = |operation: Operation, name| Denied::named(operation.name(), "topic", name);
        let denied = match permission {
            Permission::DescribeTopic(name) => topic(Operation::Describe, name),
            Permission::ReadTopic(name) => topic(Operation::Read, name),
            Permission::WriteTopic(name) => topic(Operation::Write, name),
            Permission::AdminTopic(name) => topic(Operation::Admin, name),
            Permission::DescribeGroup(group) => Denied::named("describe", "group", group),
            Permission::UseGroup(group) => Denied::named("use", "group", group),
            Permission::DescribeTransactionalId(id) => {
                Denied::named("describe", "transactional id", id)
            }
            Permission::UseTransactionalId(id) => Denied::named("use", "transactional id", id),
            Permission::IdempotentWrite => Denied::of("write", "any topic"),
            Permission::DescribeBroker => Denied::of("describe", "the cluster"),
            Permission::AlterBroker => Denied::of("administer", "the cluster"),
        };
        self.access.deny(&self.caller, &denied);
    }
}

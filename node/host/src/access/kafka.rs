//! The policy for Kafka clients. A topic has the permissions of the stream with its name.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use kafka::{Acl, Authorizer, Permission};
use kafka_listener::{Admission, Admitted};
use rustls::pki_types::CertificateDer;

use super::Direction::{Read, Write};
use super::policy::{Named, Operation, is_reserved};
use super::{Access, Account, Caller, Denied, Principal, Protocol, Revocation, Slot};

/// The longest throttle time, below clients' request timeouts. The listener enforces the rest of a pause.
const THROTTLE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct KafkaAdmission {
    pub(crate) access: Option<Access>,
    pub(crate) revocation: Revocation,
    pub(crate) pulls_waiting_max: u64,
    /// There are SASL users, and a password or a certificate suffices.
    pub(crate) takes_either: bool,
}

/// The listener's side of a connection. It has an account only with a policy.
struct Client {
    node: KafkaAdmission,
    remote: SocketAddr,
    certificates: Vec<CertificateDer<'static>>,
    account: Option<Account>,
    _slot: Option<Slot>,
}

/// The gateway's side of a connection.
struct Connection {
    access: Access,
    caller: Caller,
    account: Account,
}

impl kafka_listener::Policy for Access {
    fn authorizer(
        &self,
        remote: SocketAddr,
        certificates: &[CertificateDer<'_>],
        user: Option<&str>,
    ) -> Box<dyn Authorizer> {
        let principal = self.kafka_principal(certificates, user);
        let account = self.account(&principal);
        let caller = Caller { principal, protocol: Protocol::Kafka, remote };
        Box::new(Connection { access: self.clone(), caller, account })
    }
}

impl Access {
    pub(crate) fn kafka_owners(self) -> kafka::internal::Owners {
        std::rc::Rc::new(move |permission| match permission {
            Permission::UseGroup(name) => self.owner(Named::Group, name),
            Permission::UseTransactionalId(name) => self.owner(Named::TransactionalId, name),
            Permission::WriteTopic(name) => self.owner(Named::WrittenStream, name),
            Permission::AdminTopic(name) => self.owner(Named::Stream, name),
            _ => None,
        })
    }

    fn kafka_principal(
        &self,
        certificates: &[CertificateDer<'_>],
        user: Option<&str>,
    ) -> Principal {
        user.map_or_else(|| self.identify(certificates), |user| Principal::Named(user.to_owned()))
    }
}

impl Admission for KafkaAdmission {
    fn admit(
        &self,
        remote: SocketAddr,
        certificates: &[CertificateDer<'static>],
        user: Option<&str>,
    ) -> Option<Box<dyn Admitted>> {
        let account =
            self.access.as_ref().map(|of| of.account(&of.kafka_principal(certificates, user)));
        let _slot = account.as_ref().map(Account::connect).transpose().ok()?;
        let (node, certificates) = (self.clone(), certificates.to_vec());
        Some(Box::new(Client { node, remote, certificates, account, _slot }))
    }

    fn takes_certificate_alone(&self) -> bool {
        self.takes_either
    }
}

impl Admitted for Client {
    fn revoked(&self) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Box::pin(async { drop(self.node.revocation.wait(self.remote, &self.certificates).await) })
    }

    fn produce_pause(&self) -> Duration {
        self.account.as_ref().map_or(Duration::ZERO, |account| account.pause(Write))
    }

    fn begin_produce(&self) -> Pin<Box<dyn Future<Output = Box<dyn Any>> + '_>> {
        Box::pin(async {
            let Some(account) = &self.account else { return Box::new(()) as Box<dyn Any> };
            Box::new(account.wait_to_write().await)
        })
    }

    fn charge_produce(&self, bytes: usize) {
        if let Some(account) = &self.account {
            account.charge(Write, bytes as u64);
        }
    }

    fn refund_produce(&self, bytes: usize) {
        if let Some(account) = &self.account {
            account.refund(Write, bytes as u64);
        }
    }

    fn fetch_pause(&self) -> Duration {
        self.account.as_ref().map_or(Duration::ZERO, |account| account.pause(Read))
    }

    fn begin_fetch(&self) -> Pin<Box<dyn Future<Output = Box<dyn Any>> + '_>> {
        Box::pin(async {
            let Some(account) = &self.account else { return Box::new(()) as Box<dyn Any> };
            Box::new(account.wait_to_pull(self.node.pulls_waiting_max).await)
        })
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

    fn throttle(&self, produced_bytes: usize, fetched_bytes: usize) -> Duration {
        // The listener has charged the Produce requests.
        let write = (produced_bytes > 0).then(|| self.account.pause(Write));
        let read = (fetched_bytes > 0).then(|| self.account.charge(Read, fetched_bytes as u64));
        write.max(read).unwrap_or_default().min(THROTTLE_MAX)
    }

    fn fetch_bytes_max(&self) -> Option<u64> {
        self.account.read_bytes_max()
    }

    fn quotas(&self) -> Vec<kafka::Quota> {
        self.access.read().policy.quotas(&self.caller.principal)
    }

    fn acls(&self) -> Vec<Acl> {
        self.access.read().policy.acls(&self.caller.principal)
    }
}

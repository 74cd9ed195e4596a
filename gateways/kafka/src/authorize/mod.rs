//! Authorization. The denied parts of a request are taken out before its handler runs, and are answered with
//! Kafka's authorization errors. Whether a denied topic or group exists makes no difference.
//!
//! A request that reaches the cluster implements [`Authorized`], or its handler takes the [`Guard`].

mod acl;
mod groups;
mod quotas;
mod topics;
mod transactions;

use core::time::Duration;

pub use self::acl::{Acl, AclGrant};
pub use self::quotas::Quota;
use crate::error::Kafka;

/// What a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Permission<'a> {
    /// See a topic with its offsets and configs.
    DescribeTopic(&'a str),
    /// Fetch from a topic, and commit or delete offsets in it.
    ReadTopic(&'a str),
    /// Produce to a topic.
    WriteTopic(&'a str),
    /// Create, alter, trim or delete a topic.
    AdminTopic(&'a str),
    /// See a group with its members and offsets.
    DescribeGroup(&'a str),
    /// Join a group, change its offsets or delete it.
    UseGroup(&'a str),
    /// See the state of a transactional id.
    DescribeTransactionalId(&'a str),
    /// Run transactions under an id.
    UseTransactionalId(&'a str),
    /// Get the id of an idempotent producer.
    IdempotentWrite,
    /// Read a broker's configs.
    DescribeBroker,
    /// Alter a broker's configs.
    AlterBroker,
}

/// Decides for one connection. It is asked for every request, so its answers may change.
pub trait Authorizer {
    /// Whether the client has the permission.
    fn allows(&self, permission: Permission<'_>) -> bool;

    /// A request was refused for lack of `permission`. Not called for entries left out of a listing.
    fn record_denial(&self, permission: Permission<'_>);

    /// Counts records against the principal's limits, and returns the response's throttle time.
    /// The listener enforces it.
    fn throttle(&self, _produced_bytes: usize, _fetched_bytes: usize) -> Duration {
        Duration::ZERO
    }

    /// Limits a Fetch response to the client's share of its principal's rate.
    #[doc(hidden)]
    fn fetch_bytes_max(&self) -> Option<u64> {
        None
    }

    /// The limits that the client may see, for DescribeClientQuotas.
    fn quotas(&self) -> Vec<Quota> {
        Vec::new()
    }

    /// The grants that the client may see, for DescribeAcls.
    fn acls(&self) -> Vec<Acl> {
        Vec::new()
    }
}

/// A connection's authorizer. Without one, everything is allowed.
#[derive(Default)]
pub(crate) struct Guard(Option<Box<dyn Authorizer>>);

/// A request with an authorization rule.
pub(crate) trait Authorized: Sized {
    type Response;

    /// Calls `handle` with what is allowed of the request, if anything.
    async fn run<F: Future<Output = Self::Response>>(
        self,
        guard: &Guard,
        handle: impl FnOnce(Self) -> F,
    ) -> Self::Response;
}

impl Guard {
    pub(crate) const fn new(authorizer: Box<dyn Authorizer>) -> Self {
        Self(Some(authorizer))
    }

    pub(crate) async fn handle<R: Authorized, F: Future<Output = R::Response>>(
        &self,
        request: R,
        handle: impl FnOnce(R) -> F,
    ) -> R::Response {
        // Boxed, so that a connection's future does not hold each handler twice.
        match self.0 {
            None => handle(request).await,
            Some(_) => Box::pin(request.run(self, handle)).await,
        }
    }

    /// Whether the client has the permission; records a denial.
    pub(crate) fn check(&self, permission: Permission<'_>) -> bool {
        self.denial(permission).is_none()
    }

    pub(crate) fn throttle_time_ms(&self, produced_bytes: usize, fetched_bytes: usize) -> i32 {
        let throttle = self.0.as_ref().map(|of| of.throttle(produced_bytes, fetched_bytes));
        throttle.unwrap_or_default().as_millis().try_into().unwrap_or(i32::MAX)
    }

    pub(crate) fn fetch_bytes_max(&self) -> i32 {
        let bytes = self.0.as_ref().and_then(|authorizer| authorizer.fetch_bytes_max());
        bytes.and_then(|bytes| bytes.try_into().ok()).unwrap_or(i32::MAX)
    }

    pub(crate) fn shows_topic(&self, topic: &str) -> bool {
        self.shows(Permission::DescribeTopic(topic))
    }

    /// Like [`Guard::check`] for the entries of a listing, which are left out silently.
    pub(crate) fn shows(&self, permission: Permission<'_>) -> bool {
        self.0.as_ref().is_none_or(|authorizer| authorizer.allows(permission))
    }

    /// The error code, if the client lacks the permission.
    pub(crate) fn denial(&self, permission: Permission<'_>) -> Option<i16> {
        let authorizer = self.0.as_ref().filter(|authorizer| !authorizer.allows(permission))?;
        authorizer.record_denial(permission);
        Some(permission.error().code())
    }

    /// Removes the items for which `denial` returns an error code, and returns their responses.
    fn take_denied<T, R>(
        &self,
        items: &mut Vec<T>,
        denial: impl Fn(&T) -> Option<i16>,
        respond: impl Fn(&T, i16) -> R,
    ) -> Vec<R> {
        let mut denied = Vec::new();
        if self.0.is_some() {
            items
                .retain(|item| denial(item).map(|code| denied.push(respond(item, code))).is_none());
        }
        denied
    }
}

impl Permission<'_> {
    const fn error(self) -> Kafka {
        match self {
            Self::DescribeTopic(_)
            | Self::ReadTopic(_)
            | Self::WriteTopic(_)
            | Self::AdminTopic(_) => Kafka::TopicAuthorizationFailed,
            Self::DescribeGroup(_) | Self::UseGroup(_) => Kafka::GroupAuthorizationFailed,
            Self::DescribeTransactionalId(_) | Self::UseTransactionalId(_) => {
                Kafka::TransactionalIdAuthorizationFailed
            }
            Self::IdempotentWrite | Self::DescribeBroker | Self::AlterBroker => {
                Kafka::ClusterAuthorizationFailed
            }
        }
    }
}

/// Implements [`Authorized`].
macro_rules! rule {
    ($request:ident => $response:ident, |$this:ident, $guard:ident, $handle:ident| $body:block) => {
        impl $crate::authorize::Authorized for kafka_protocol::messages::$request {
            type Response = kafka_protocol::messages::$response;

            async fn run<F: Future<Output = Self::Response>>(
                self,
                $guard: &$crate::authorize::Guard,
                $handle: impl FnOnce(Self) -> F,
            ) -> Self::Response {
                #[expect(clippy::allow_attributes, reason = "only some expansions need it")]
                #[allow(unused_mut, reason = "not every rule takes something out")]
                let mut $this = self;
                $body
            }
        }
    };
}
use rule;

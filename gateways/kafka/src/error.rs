//! Kafka errors, and how the cluster's errors map to them.

use core::fmt;

use common::Code;
pub(crate) use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::protocol::StrBytes;

/// Messages quote what clients sent, and must fit a Kafka string.
const MESSAGE_BYTES_MAX: usize = 400;

pub(crate) type Result<T, E = Failure> = core::result::Result<T, E>;

/// An error that goes into a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Kafka's code.
    pub error: Kafka,
    /// For the responses that have a message field.
    pub message: Option<StrBytes>,
}

/// Why a connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Close(pub String);

impl Failure {
    pub(crate) fn new(error: Kafka, message: impl AsRef<str>) -> Self {
        let message = message.as_ref();
        let message = message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned();
        Self { error, message: Some(message.into()) }
    }

    /// Nothing was committed. Every client retries this code; rskafka retries few others.
    pub(crate) fn unavailable() -> Self {
        Self::new(Kafka::NotLeaderOrFollower, "the cluster did not respond in time")
    }

    pub(crate) fn code(&self) -> i16 {
        self.error.code()
    }

    /// Whether the cluster did not respond.
    pub(crate) const fn is_outage(&self) -> bool {
        matches!(self.error, Kafka::NotLeaderOrFollower | Kafka::RequestTimedOut)
    }

    /// For a request whose clients retry only `retried` in an outage.
    pub(crate) fn code_retrying(&self, retried: Kafka) -> i16 {
        if self.is_outage() { retried.code() } else { self.code() }
    }

    /// The code that group clients expect.
    pub(crate) fn group_code(&self) -> i16 {
        match self.error {
            Kafka::NotLeaderOrFollower | Kafka::RequestTimedOut | Kafka::KafkaStorageError => {
                Kafka::CoordinatorNotAvailable.code()
            }
            Kafka::MessageTooLarge => Kafka::InvalidCommitOffsetSize.code(),
            error => error.code(),
        }
    }
}

pub(crate) fn fail<T>(error: Kafka, message: impl AsRef<str>) -> Result<T> {
    Err(Failure::new(error, message))
}

/// The error code and message of an administrative result. Clients retry NOT_CONTROLLER.
pub(crate) fn admin_status<T>(result: &Result<T>) -> (i16, Option<StrBytes>) {
    match result {
        Ok(_) => (0, None),
        Err(Failure { error: Kafka::NotLeaderOrFollower, message }) => {
            (Kafka::NotController.code(), message.clone())
        }
        Err(failure) => (failure.code(), failure.message.clone()),
    }
}

pub(crate) fn group_status<T>(result: &Result<T>) -> i16 {
    result.as_ref().err().map_or(0, Failure::group_code)
}

/// For the requests that old Java clients do not retry after COORDINATOR_NOT_AVAILABLE.
pub(crate) fn loading_status<T>(result: &Result<T>) -> i16 {
    match group_status(result) {
        code if code == Kafka::CoordinatorNotAvailable.code() => {
            Kafka::CoordinatorLoadInProgress.code()
        }
        code => code,
    }
}

impl Close {
    /// For a request without an error code that clients retry. They try another broker.
    pub(crate) fn outage(failure: Failure) -> Self {
        Self(format!("the cluster is unavailable: {failure}"))
    }
}

impl From<Close> for String {
    fn from(close: Close) -> Self {
        close.0
    }
}

impl From<Kafka> for Failure {
    fn from(error: Kafka) -> Self {
        Self { error, message: None }
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        let code = match error.code() {
            _ if matches!(error, client::Error::Unknown(_)) => Kafka::RequestTimedOut,
            Code::DiskFull | Code::Corrupt => Kafka::KafkaStorageError,
            Code::TransactionTooLarge => Kafka::MessageTooLarge,
            Code::UnknownStream => Kafka::UnknownTopicOrPartition,
            // The next attempt sees the new start, or a free puller.
            Code::Trimmed | Code::LimitExceeded => Kafka::NotLeaderOrFollower,
            // Conditional produce waits for the upgrade of a proxy that does not know append keys.
            Code::SystemKey => Kafka::NotLeaderOrFollower,
            _ if error.is_retryable() => Kafka::NotLeaderOrFollower,
            _ => Kafka::UnknownServerError,
        };
        Self::new(code, error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.message {
            Some(message) => message.fmt(f),
            None => self.error.fmt(f),
        }
    }
}

impl std::error::Error for Failure {}

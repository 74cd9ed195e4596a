//! Recognizes the client libraries that need different treatment.

use kafka_protocol::messages::ApiVersionsRequest;

use crate::wire::Request;

/// The library that a client names in ApiVersions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Software {
    /// Apache Kafka's own client.
    Java,
    /// librdkafka, or a binding of it.
    Librdkafka,
    /// Any other, or none was named.
    #[default]
    Other,
}

impl Software {
    /// Reads an ApiVersions request.
    #[must_use]
    pub fn of(request: &Request) -> Self {
        let body: ApiVersionsRequest = request.decode().unwrap_or_default();
        match (body.client_software_name.as_str(), body.client_software_version.as_str()) {
            ("apache-kafka-java", _) => Self::Java,
            (name, version)
                if name.starts_with("confluent-kafka")
                    || name.contains("rdkafka")
                    || version.contains("rdkafka") =>
            {
                Self::Librdkafka
            }
            _ => Self::Other,
        }
    }
}

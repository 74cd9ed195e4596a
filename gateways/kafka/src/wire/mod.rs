//! Kafka's request and response frames. `kafka-protocol` has the messages; this module bounds them.

mod layout;
#[cfg(test)]
mod tests;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::{
    ApiVersion, FinalizedFeatureKey, SupportedFeatureKey,
};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsResponse, ProduceRequest, RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};

pub use self::layout::{APIS, Api, ELEMENTS_MAX};
use crate::error::{Close, Kafka};
use crate::message;

/// The largest request frame.
pub const REQUEST_BYTES_MAX: usize = 32 << 20;
/// The largest response frame.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Kafka's features with their levels.
const FEATURES: [(&str, i16); 2] = [("group.version", 1), ("transaction.version", 2)];

/// A request whose lengths and counts fit its frame.
#[derive(Debug)]
pub struct Request {
    /// Which request it is.
    pub key: ApiKey,
    /// Supported, except in ApiVersions.
    pub version: i16,
    /// Empty if null.
    pub client_id: StrBytes,
    /// Array elements and tagged fields, at most [`ELEMENTS_MAX`].
    pub element_count: usize,
    correlation_id: i32,
    body: Bytes,
}

impl Request {
    /// Checks a frame, given without its length prefix.
    ///
    /// # Errors
    /// If the request is malformed, or its key or version is not supported.
    pub fn parse(mut frame: Bytes) -> Result<Self, Close> {
        let Some(&[k0, k1, v0, v1, id @ ..]) = frame.first_chunk::<8>() else {
            return Err(Close("the request header is truncated".to_owned()));
        };
        let (number, version) = (i16::from_be_bytes([k0, k1]), i16::from_be_bytes([v0, v1]));
        let is_supported =
            |api: &&Api| api.key == ApiKey::ApiVersions || api.versions.contains(&version);
        let api = APIS.iter().find(|api| api.key as i16 == number).filter(is_supported);
        let api =
            api.ok_or_else(|| Close(format!("API {number} version {version} is not supported")))?;
        let mut request = Self {
            key: api.key,
            version,
            client_id: StrBytes::default(),
            element_count: 0,
            correlation_id: i32::from_be_bytes(id),
            body: Bytes::new(),
        };
        if api.versions.contains(&version) {
            request.element_count =
                api.check(&mut &frame[..], version).map_err(|why| request.close(why))?;
            let header = RequestHeader::decode(&mut frame, api.key.request_header_version(version));
            request.client_id =
                header.map_err(|why| request.close(why))?.client_id.unwrap_or_default();
            request.body = frame;
        }
        Ok(request)
    }

    /// Decodes the body as the message of [`Request::key`].
    ///
    /// # Errors
    /// For a null where none is allowed, or a string that is not UTF-8.
    pub fn decode<T: Decodable>(&self) -> Result<T, Close> {
        T::decode(&mut self.body.clone(), self.version).map_err(|why| self.close(why))
    }

    /// False for Produce with `acks=0`.
    #[must_use]
    pub fn expects_response(&self) -> bool {
        self.key != ApiKey::Produce
            || !self.decode().is_ok_and(|body: ProduceRequest| body.acks == 0)
    }

    /// Appends the response frame, with its length prefix.
    ///
    /// # Errors
    /// If it would exceed [`RESPONSE_BYTES_MAX`].
    pub fn respond(&self, out: &mut BytesMut, body: &impl Encodable) -> Result<(), Close> {
        let header = ResponseHeader::default().with_correlation_id(self.correlation_id);
        let header_version = self.key.response_header_version(self.version);
        let close = |why| self.close(why);
        let bytes = header.compute_size(header_version).map_err(close)?
            + body.compute_size(self.version).map_err(close)?;
        if bytes > RESPONSE_BYTES_MAX {
            return Err(self.close(format!(
                "the response has {bytes} bytes; the limit is {RESPONSE_BYTES_MAX}"
            )));
        }
        out.reserve(4 + bytes);
        out.put_u32(bytes as u32);
        header
            .encode(out, header_version)
            .and_then(|()| body.encode(out, self.version))
            .map_err(close)
    }

    /// Answers ApiVersions, which needs neither authentication nor the cluster.
    ///
    /// # Errors
    /// As [`Request::respond`].
    pub fn respond_api_versions(self, out: &mut BytesMut) -> Result<(), Close> {
        self.respond_with_features(out, false)
    }

    /// Clients use a finalized feature with every broker, so all brokers must have it.
    pub(crate) fn respond_with_features(
        mut self,
        out: &mut BytesMut,
        are_final: bool,
    ) -> Result<(), Close> {
        let mut response = ApiVersionsResponse::default();
        for (name, level) in FEATURES {
            // Older clients fail on a minimum of 0.
            if self.version >= 4 {
                response
                    .supported_features
                    .push(message!(SupportedFeatureKey { name: name.into(), max_version: level }));
            }
            if are_final {
                response.finalized_features_epoch = 1;
                response.finalized_features.push(message!(FinalizedFeatureKey {
                    name: name.into(),
                    min_version_level: level,
                    max_version_level: level
                }));
            }
        }
        for Api { key, versions, .. } in APIS {
            if *key == self.key && !versions.contains(&self.version) {
                (self.version, response.error_code) = (0, Kafka::UnsupportedVersion.code());
            }
            // librdkafka compresses only if Produce 0 is listed. Kafka 4 lists it for the same reason.
            let min_version = if *key == ApiKey::Produce { 0 } else { *versions.start() };
            let max_version = *versions.end();
            response.api_keys.push(message!(ApiVersion {
                api_key: *key as i16,
                min_version,
                max_version
            }));
        }
        self.respond(out, &response)
    }

    fn close(&self, why: impl core::fmt::Display) -> Close {
        Close(format!("{:?} version {}: {why}", self.key, self.version))
    }
}

/// A struct literal for the non-exhaustive types of `kafka-protocol`. Other fields keep their defaults.
#[macro_export]
macro_rules! message {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($type:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut message = $type::default();
        $(message.$field = $crate::message!(@value $field $($value)?);)*
        message
    }};
}

/// Copies `text` into a message field.
pub fn string<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

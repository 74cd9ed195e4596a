//! Turns the bytes of a call into its request, and the response into bytes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use millrace_client::{Code, Error, Result};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Caller, Gateway, Schema, malformed};

/// Messages and list entries in one request.
const ITEMS_MAX: usize = 200_000;
/// The most memory that a decoded item takes beside its bytes, with the spare room of its list.
const ITEM_BYTES: usize = 640;
/// An item has up to so many fields.
const JSON_COMMAS_PER_ITEM: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encoding {
    Protobuf,
    Json,
}

macro_rules! methods {
    ($($name:ident $route:literal $handler:ident,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Method {
            Pull,
            ReadTables,
            $($name,)*
        }

        /// In the order of [`Method`], with the gRPC name and the JSON route.
        const METHODS: &[(Method, &str, &str)] = &[
            (Method::Pull, "Pull", "pull"),
            (Method::ReadTables, "ReadTables", "read-tables"),
            $((Method::$name, stringify!($name), $route),)*
        ];

        impl Gateway {
            /// Any call with one response. Check [`Encoding::decoded_bytes`] first.
            pub async fn call(
                &self,
                caller: &dyn Caller,
                method: Method,
                encoding: Encoding,
                body: Bytes,
            ) -> Result<Bytes> {
                match method {
                    Method::Pull | Method::ReadTables => unreachable!("{method:?} has several responses"),
                    $(Method::$name => {
                        let response = Box::pin(self.$handler(caller, encoding.decode(body)?)).await?;
                        Ok(encoding.encode(&response))
                    })*
                }
            }
        }
    };
}

methods! {
    Append "append" append,
    Read "read" read,
    ReadStream "read-stream" read_stream,
    Commit "commit" commit,
    Transact "transact" transact,
    AdvanceCursor "advance-cursor" advance_cursor,
    DeleteCursor "delete-cursor" delete_cursor,
    CreateStream "create-stream" create_stream,
    SetRetention "set-retention" set_retention,
    SetSchema "set-schema" set_schema,
    DescribeStream "describe-stream" describe_stream,
    ListStreams "list-streams" list_streams,
    DeleteStream "delete-stream" delete_stream,
}

impl Gateway {
    /// Like [`Gateway::call`], for a method that [streams](Method::streams).
    pub async fn call_streaming(
        &self,
        caller: Arc<dyn Caller>,
        method: Method,
        encoding: Encoding,
        body: Bytes,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        if method == Method::ReadTables {
            let responses = Box::pin(self.read_tables(caller, encoding.decode(body)?)).await?;
            return Ok(responses.map_ok(move |response| encoding.encode(&response)).boxed());
        }
        let responses = Box::pin(self.pull(caller, encoding.decode(body)?)).await?;
        Ok(responses.map_ok(move |response| encoding.encode(&response)).boxed())
    }
}

impl Method {
    pub fn at(path: &str, encoding: Encoding) -> Option<Self> {
        let found = METHODS.iter().find(|(_, name, route)| match encoding {
            Encoding::Protobuf => path.strip_prefix("/millrace.v1.Millrace/") == Some(name),
            Encoding::Json => path.strip_prefix("/v1/") == Some(route),
        });
        Some(found?.0)
    }

    /// Whether it has several responses.
    pub const fn streams(self) -> bool {
        matches!(self, Self::Pull | Self::ReadTables)
    }

    /// As in gRPC.
    pub const fn name(self) -> &'static str {
        METHODS[self as usize].1
    }
}

impl Encoding {
    /// Bounds the memory of a request before it is decoded: an empty item takes two bytes on the wire.
    pub fn decoded_bytes(self, schema: &Schema, method: Method, body: &[u8]) -> Result<usize> {
        let count = match self {
            Self::Protobuf => schema.count_items(method.name(), body)?,
            Self::Json if body.trim_ascii_start().starts_with(b"{") => count_json_items(body),
            Self::Json => return Err(malformed("the request is not a JSON object")),
        };
        if count > ITEMS_MAX {
            return Err(Error::new(
                Code::LimitExceeded,
                format!("the request has {count} items; the limit is {ITEMS_MAX}"),
            ));
        }
        Ok(body.len() + count * ITEM_BYTES)
    }

    fn decode<T: Message + Default + DeserializeOwned>(self, body: Bytes) -> Result<T> {
        match self {
            Self::Protobuf => T::decode(body).map_err(|error| malformed(error.to_string())),
            Self::Json => {
                serde_json::from_slice(&body).map_err(|error| malformed(error.to_string()))
            }
        }
    }

    fn encode(self, message: &(impl Message + Serialize)) -> Bytes {
        match self {
            Self::Protobuf => message.encode_to_vec().into(),
            Self::Json => serde_json::to_vec(message).expect("plain data encodes").into(),
        }
    }
}

fn count_json_items(body: &[u8]) -> usize {
    let (mut bytes, mut is_in_string, mut brackets, mut commas) = (body.iter(), false, 0, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'{' | b'[' if !is_in_string => brackets += 1,
            b',' if !is_in_string => commas += 1,
            _ => {}
        }
    }
    brackets.max(commas / JSON_COMMAS_PER_ITEM)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{AppendRequest, Event, Header};

    #[test]
    fn every_method_has_a_request_type() {
        for (method, ..) in METHODS {
            assert_eq!(
                Encoding::Protobuf.decoded_bytes(&Schema::default(), *method, &[]).unwrap(),
                0
            );
        }
    }

    #[test]
    fn empty_items_count_and_the_contents_of_values_do_not() {
        let of =
            |event: Event, count| AppendRequest { appends: vec![event; count], ..<_>::default() };
        let headers = Event { headers: vec![Header::default(); ITEMS_MAX], ..Event::default() };
        let text = Event { value: "\\\"{[,z\0".repeat(ITEMS_MAX).into(), ..Event::default() };
        for encoding in [Encoding::Protobuf, Encoding::Json] {
            let code = |request| {
                encoding
                    .decoded_bytes(&Schema::default(), Method::Append, &encoding.encode(&request))
                    .err()
                    .map(|of| of.code())
            };
            assert_eq!(code(of(Event::default(), ITEMS_MAX + 1)), Some(Code::LimitExceeded));
            assert_eq!(code(of(headers.clone(), 1)), Some(Code::LimitExceeded));
            assert_eq!(code(of(text.clone(), 1)), None);
        }
    }
}

//! The JSON form of fields. A 64-bit number is a string. Bytes are text if they are UTF-8, and otherwise
//! `{"base64": "..."}`. Requests may use numbers, and base64 for any bytes.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

pub(crate) trait Field: Sized {
    const EXPECTED: &str;
    fn to_json(&self) -> Value;
    fn from_json(json: Value) -> Option<Self>;
}

pub(crate) fn serialize<S: Serializer>(field: &impl Field, to: S) -> Result<S::Ok, S::Error> {
    field.to_json().serialize(to)
}

pub(crate) fn deserialize<'de, T: Field, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::from_json(Value::deserialize(from)?)
        .ok_or_else(|| D::Error::custom(format!("expected {}", T::EXPECTED)))
}

impl Field for Bytes {
    const EXPECTED: &str = r#"a string, or {"base64": "..."}"#;

    fn to_json(&self) -> Value {
        str::from_utf8(self)
            .map_or_else(|_| json!({"base64": BASE64_STANDARD.encode(self)}), Value::from)
    }

    fn from_json(json: Value) -> Option<Self> {
        match json {
            Value::String(text) => Some(text.into()),
            Value::Object(fields) if fields.len() == 1 => {
                Some(BASE64_STANDARD.decode(fields.get("base64")?.as_str()?).ok()?.into())
            }
            _ => None,
        }
    }
}

impl Field for u64 {
    const EXPECTED: &str = "an unsigned 64-bit integer";

    fn to_json(&self) -> Value {
        self.to_string().into()
    }

    fn from_json(json: Value) -> Option<Self> {
        json.as_u64().or_else(|| json.as_str()?.parse().ok())
    }
}

impl Field for i64 {
    const EXPECTED: &str = "a 64-bit integer";

    fn to_json(&self) -> Value {
        self.to_string().into()
    }

    fn from_json(json: Value) -> Option<Self> {
        json.as_i64().or_else(|| json.as_str()?.parse().ok())
    }
}

impl Field for Vec<i64> {
    const EXPECTED: &str = "a list of 64-bit integers";

    fn to_json(&self) -> Value {
        self.iter().map(Field::to_json).collect()
    }

    fn from_json(json: Value) -> Option<Self> {
        json.as_array()?.iter().cloned().map(Field::from_json).collect()
    }
}

/// `null` is refused: a key that a script failed to find must not select the whole table.
impl<T: Field> Field for Option<T> {
    const EXPECTED: &str = T::EXPECTED;

    fn to_json(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::to_json)
    }

    fn from_json(json: Value) -> Option<Self> {
        T::from_json(json).map(Some)
    }
}

pub(crate) mod op {
    use super::{Deserialize, Deserializer, Error, Serializer};
    use crate::v1::Op;

    pub(crate) fn serialize<S: Serializer>(op: &i32, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(Op::try_from(*op).unwrap_or_default().as_str_name())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i32, D::Error> {
        Op::from_str_name(&String::deserialize(from)?)
            .map(i32::from)
            .ok_or_else(|| D::Error::custom("unknown op"))
    }
}

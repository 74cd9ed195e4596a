//! The JSON form of fields. A 64-bit number is a string. Bytes are text if they are UTF-8, and otherwise
//! `{"base64": "..."}`. Requests may use base64 for any bytes, and protobuf's other spellings of it and of
//! integers.

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

pub(crate) trait Field: Sized {
    const EXPECTED: &str;
    /// Off by default: a key that a script failed to find must not select the whole table.
    const ALLOWS_NULL: bool = false;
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
                let text = fields.get("base64")?.as_str()?.trim_end_matches('=');
                let bytes = BASE64_STANDARD_NO_PAD.decode(text);
                Some(bytes.or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(text)).ok()?.into())
            }
            _ => None,
        }
    }
}

impl Field for u32 {
    const EXPECTED: &str = "an unsigned 32-bit integer";
    const ALLOWS_NULL: bool = true;

    fn to_json(&self) -> Value {
        (*self).into()
    }

    fn from_json(json: Value) -> Option<Self> {
        integer(&json)?.try_into().ok()
    }
}

impl Field for u64 {
    const EXPECTED: &str = "an unsigned 64-bit integer";

    fn to_json(&self) -> Value {
        self.to_string().into()
    }

    fn from_json(json: Value) -> Option<Self> {
        integer(&json)?.try_into().ok()
    }
}

impl Field for i64 {
    const EXPECTED: &str = "a 64-bit integer";

    fn to_json(&self) -> Value {
        self.to_string().into()
    }

    fn from_json(json: Value) -> Option<Self> {
        integer(&json)?.try_into().ok()
    }
}

impl<T: Field> Field for Vec<T> {
    const EXPECTED: &str = "a list of integers";

    fn to_json(&self) -> Value {
        self.iter().map(Field::to_json).collect()
    }

    fn from_json(json: Value) -> Option<Self> {
        json.as_array()?.iter().cloned().map(Field::from_json).collect()
    }
}

impl<T: Field> Field for Option<T> {
    const EXPECTED: &str = T::EXPECTED;

    fn to_json(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::to_json)
    }

    fn from_json(json: Value) -> Option<Self> {
        if json.is_null() && T::ALLOWS_NULL { Some(None) } else { T::from_json(json).map(Some) }
    }
}

/// Also takes forms such as `1e3` and `5.0`.
fn integer(json: &Value) -> Option<i128> {
    // The parser has rounded such a number to a double, which can have changed a larger one.
    const EXACT_MAX: f64 = 1e12;
    match json {
        Value::Number(number) => number.as_i128().or_else(|| {
            let float = number.as_f64()?;
            (float.fract() == 0.0 && float.abs() <= EXACT_MAX).then_some(float as i128)
        }),
        Value::String(text) => text.parse().ok().or_else(|| whole_decimal(text)),
        _ => None,
    }
}

fn whole_decimal(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    whole.parse::<i128>().ok()?;
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_i128.checked_pow(exponent.unsigned_abs())?;
    if exponent < 0 {
        (digits % scale == 0).then(|| digits / scale)
    } else {
        digits.checked_mul(scale)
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

#[test]
fn integers_and_base64_have_several_spellings() {
    for good in [json!(1000), json!("1000"), json!(1e3), json!("1e3")] {
        assert_eq!(u32::from_json(good), Some(1000));
    }
    for bad in [json!(1.5), json!(-1), json!(1e17), json!("NaN"), json!(""), json!(null)] {
        assert_eq!(u64::from_json(bad), None);
    }
    assert_eq!(u64::from_json(json!(u64::MAX)), Some(u64::MAX));
    for text in ["+/8=", "+/8", "-_8=", "-_8"] {
        assert_eq!(Bytes::from_json(json!({"base64": text})), Some(vec![251, 255].into()));
    }
}

#[test]
fn strings_are_not_rounded_and_only_32_bit_fields_take_null() {
    for bad in ["1.00000000000000001", "1e-400", "1e400", "15e-1", ".-5e2", "e1"] {
        assert_eq!(i64::from_json(bad.into()), None, "{bad}");
    }
    assert_eq!(i64::from_json("-9.0071992547409930e15".into()), Some(-9_007_199_254_740_993));
    assert_eq!(Option::<u32>::from_json(Value::Null), Some(None));
    assert_eq!(Option::<u64>::from_json(Value::Null), None);
}

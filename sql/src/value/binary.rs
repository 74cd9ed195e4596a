//! PostgreSQL's binary format of values.

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::{BigInt, Sign};
use bytes::{BufMut, BytesMut};
use chrono::{NaiveTime, TimeDelta};
use uuid::Uuid;

use super::time::{EPOCH, add, microseconds, time_of_day};
use super::{Kind, Value, Zone, utf8};
use crate::error::{Error, Result, unsupported};

const NEGATIVE: i16 = 0x4000;

impl Value {
    pub(crate) fn from_binary(bytes: &[u8], kind: Kind) -> Result<Self> {
        let delta = || exactly(bytes).map(i64::from_be_bytes).map(TimeDelta::microseconds);
        Ok(match kind {
            Kind::Boolean => Self::Boolean(exactly(bytes)? != [0]),
            Kind::Smallint => Self::Integer(i16::from_be_bytes(exactly(bytes)?).into()),
            Kind::Integer => Self::Integer(i32::from_be_bytes(exactly(bytes)?).into()),
            Kind::Bigint => Self::Integer(i64::from_be_bytes(exactly(bytes)?)),
            Kind::Real => Self::Real(f32::from_be_bytes(exactly(bytes)?)),
            Kind::Double => Self::Double(f64::from_be_bytes(exactly(bytes)?)),
            Kind::Numeric => read_numeric(bytes)?,
            Kind::Bytea => Self::Bytes(bytes.into()),
            Kind::Uuid => Self::Uuid(Uuid::from_bytes(exactly(bytes)?)),
            Kind::Date => Self::Date(
                add(EPOCH, TimeDelta::days(i32::from_be_bytes(exactly(bytes)?).into()))?.date(),
            ),
            Kind::Time => time_of_day(delta()?)?,
            Kind::Timestamp => Self::Timestamp(add(EPOCH, delta()?)?),
            Kind::Timestamptz => Self::Timestamptz(add(EPOCH, delta()?)?),
            Kind::Unknown | Kind::Varchar | Kind::Char | Kind::Text | Kind::Json => {
                Self::from_text(utf8(bytes)?, kind, Zone::UTC)?
            }
        })
    }

    /// Writes a field of a DataRow: as text in this zone, or in binary without one.
    pub(crate) fn write_field(&self, kind: Kind, text: Option<Zone>, out: &mut BytesMut) {
        out.put_i32(-1);
        let start = out.len();
        match (self, text) {
            (Self::Null, _) => return,
            (Self::Text(text) | Self::Char(text), _) => out.put_slice(text.as_bytes()),
            (_, Some(zone)) => out.put_slice(self.to_text(zone).as_bytes()),
            (Self::Boolean(value), _) => out.put_u8((*value).into()),
            (Self::Integer(number), _) => out.put_int(*number, kind.size() as usize),
            (Self::Real(number), _) => out.put_f32(*number),
            (Self::Double(number), _) => out.put_f64(*number),
            (Self::Numeric(number), _) => write_numeric(number, out),
            (Self::Bytes(bytes), _) => out.put_slice(bytes),
            (Self::Uuid(id), _) => out.put_slice(id.as_bytes()),
            (Self::Date(date), _) => out.put_i32((*date - EPOCH.date()).num_days() as i32),
            (Self::Time(time), _) => out.put_i64(microseconds(*time - NaiveTime::MIN)),
            (Self::Timestamp(time) | Self::Timestamptz(time), _) => {
                out.put_i64(microseconds(*time - EPOCH))
            }
        }
        let length = (out.len() - start) as i32;
        out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    }
}

/// A number's digits in base 10,000 without the trailing zeros, and the first one's power of that base.
pub(super) fn digit_groups(number: &BigDecimal) -> (Vec<i16>, i64) {
    let fraction_groups = (number.fractional_digit_count() + 3) / 4;
    let (_, pairs) =
        number.with_scale(4 * fraction_groups).into_bigint_and_scale().0.to_radix_be(100);
    let group = |pairs: &[u8]| pairs.iter().fold(0, |sum, pair| sum * 100 + i16::from(*pair));
    let mut groups = Vec::from_iter(pairs.rchunks(2).rev().map(group));
    let weight = if groups == [0] { 0 } else { groups.len() as i64 - 1 - fraction_groups };
    while groups.pop_if(|last| *last == 0).is_some() {}
    (groups, weight)
}

fn write_numeric(number: &BigDecimal, out: &mut BytesMut) {
    let (groups, weight) = digit_groups(number);
    let sign = if number.sign() == Sign::Minus { NEGATIVE } else { 0 };
    let header = [groups.len() as i16, weight as i16, sign, number.fractional_digit_count() as i16];
    header.into_iter().chain(groups).for_each(|word| out.put_i16(word));
}

fn read_numeric(bytes: &[u8]) -> Result<Value> {
    let words = bytes
        .chunks(2)
        .map(|word| exactly(word).map(i16::from_be_bytes))
        .collect::<Result<Vec<_>>>()?;
    let [count, weight, sign, scale @ (0..), ref groups @ ..] = words[..] else {
        return Err(malformed());
    };
    if usize::from(count as u16) != groups.len()
        || !groups.iter().all(|of| (0..10_000).contains(of))
    {
        return Err(malformed());
    }
    let sign = match sign {
        0 => Sign::Plus,
        NEGATIVE => Sign::Minus,
        _ => return unsupported("a numeric NaN or infinity"),
    };
    let pairs = Vec::from_iter(groups.iter().flat_map(|of| [(of / 100) as u8, (of % 100) as u8]));
    let digits = BigInt::from_radix_be(sign, &pairs, 100).ok_or_else(malformed)?;
    Value::numeric(
        BigDecimal::new(digits, 4 * (groups.len() as i64 - 1 - i64::from(weight)))
            .with_scale(scale.into()),
    )
}

fn exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| malformed())
}

fn malformed() -> Error {
    Error::new("22P03", "incorrect binary data format")
}

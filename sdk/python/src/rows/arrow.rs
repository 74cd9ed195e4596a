//! Cells as Arrow arrays.

use std::borrow::Cow;
use std::sync::Arc;

use arrow_array::types::Date32Type;
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Date32Array, Decimal128Array, Float32Array, Float64Array,
    Int16Array, Int32Array, Int64Array, RecordBatch, StringArray, Time64MicrosecondArray,
    TimestampMicrosecondArray,
};
use arrow_schema::DECIMAL128_MAX_PRECISION;
use chrono::NaiveTime;
use millrace_client::gateway::{Literal, Value};
use millrace_client::{Column, DataType};

use super::cells::{Cell, Cells, from_hex, unfit};
use crate::convert::Result;

/// The cells of one column.
struct Values<'a, 'b> {
    column: &'b Column,
    cells: Vec<Cell<'a>>,
}

pub(super) fn batch(columns: &[Column], cells: &Cells<'_>) -> Result<RecordBatch> {
    let arrays = columns.iter().enumerate().map(|(index, column)| {
        let values = Values { column, cells: cells.rows().map(|row| row[index]).collect() };
        Ok((&column.name, values.array()?, true))
    });
    let batch = RecordBatch::try_from_iter_with_nullable(arrays.collect::<Result<Vec<_>>>()?);
    Ok(batch.expect("a table has columns, and they have the same rows"))
}

impl<'a> Values<'a, '_> {
    fn array(&self) -> Result<ArrayRef> {
        let of = &self.column.data_type;
        Ok(match *of {
            DataType::Smallint => {
                Arc::new(Int16Array::from(self.map(|value| value.text.parse().ok())?))
            }
            DataType::Integer => {
                Arc::new(Int32Array::from(self.map(|value| value.text.parse().ok())?))
            }
            DataType::Bigint => {
                Arc::new(Int64Array::from(self.map(|value| value.text.parse().ok())?))
            }
            DataType::Real => {
                Arc::new(Float32Array::from(self.map(|value| value.text.parse().ok())?))
            }
            DataType::Double => {
                Arc::new(Float64Array::from(self.map(|value| value.text.parse().ok())?))
            }
            DataType::Boolean => {
                Arc::new(BooleanArray::from(self.parsed(|value| match value {
                    Value::Boolean(value) => Some(value),
                    _ => None,
                })?))
            }
            DataType::Decimal(Some((precision, scale)))
                if scale <= precision && precision <= DECIMAL128_MAX_PRECISION.into() =>
            {
                let array = Decimal128Array::from(
                    self.map(|value| unscaled(&value.text, precision, scale))?,
                );
                let array = array.with_precision_and_scale(precision as u8, scale as i8);
                Arc::new(array.expect("the limits are checked"))
            }
            DataType::Bytes => Arc::new(BinaryArray::from_iter(self.bytes()?)),
            DataType::Date => Arc::new(Date32Array::from(self.parsed(|value| match value {
                Value::Date(date) => Some(Date32Type::from_naive_date(date)),
                Value::NonFinite(text) => Some(infinity(text, i32::MAX)),
                _ => None,
            })?)),
            DataType::Time => {
                Arc::new(Time64MicrosecondArray::from(self.parsed(|value| match value {
                    Value::Time(time) => (time - NaiveTime::MIN).num_microseconds(),
                    _ => None,
                })?))
            }
            DataType::Timestamp | DataType::Timestamptz => {
                let array = TimestampMicrosecondArray::from(self.parsed(|value| match value {
                    Value::Timestamp(time) | Value::Timestamptz(time) => {
                        Some(time.and_utc().timestamp_micros())
                    }
                    Value::NonFinite(text) => Some(infinity(text, i64::MAX)),
                    _ => None,
                })?);
                Arc::new(array.with_timezone_opt((*of == DataType::Timestamptz).then_some("UTC")))
            }
            _ => Arc::new(StringArray::from_iter(self.map(|value| Some(value.text))?)),
        })
    }

    fn bytes(&self) -> Result<Vec<Option<Cow<'a, [u8]>>>> {
        let mut all = self.parsed(|value| match value {
            Value::Bytes(digits) => Some(from_hex(digits)),
            _ => None,
        })?;
        for (value, cell) in all.iter_mut().zip(&self.cells) {
            if let Cell::Raw(bytes) = cell {
                *value = Some(Cow::Borrowed(bytes));
            }
        }
        Ok(all)
    }

    fn parsed<T>(&self, convert: impl Fn(Value<'_>) -> Option<T>) -> Result<Vec<Option<T>>> {
        self.map(|literal| convert(literal.parse(&self.column.data_type)?))
    }

    /// It fails where `convert` gives nothing.
    fn map<T>(&self, convert: impl Fn(Literal<'a>) -> Option<T>) -> Result<Vec<Option<T>>> {
        let values = self.cells.iter().map(|cell| match (cell.literal(self.column)?, cell) {
            (Some(literal), Cell::Json(json)) => {
                convert(literal).map(Some).ok_or_else(|| unfit(self.column, json, "its Arrow type"))
            }
            _ => Ok(None),
        });
        values.collect()
    }
}

/// As DuckDB reads them.
fn infinity<T: core::ops::Neg<Output = T>>(text: &str, max: T) -> T {
    if text.starts_with('-') { -max } else { max }
}

/// The number times ten to the `scale`, if that is an integer of at most `precision` digits.
fn unscaled(text: &str, precision: u32, scale: u32) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if significant.trim_start_matches('-').is_empty() {
        return Some(0);
    }
    let zero_count = (digits.len() - significant.len()) as i64;
    let shift = i64::from(exponent.parse::<i32>().ok()?) + i64::from(scale) + zero_count
        - fraction.len() as i64;
    let number = significant
        .parse::<i128>()
        .ok()?
        .checked_mul(10i128.checked_pow(shift.try_into().ok()?)?)?;
    (number.unsigned_abs() < 10u128.pow(precision)).then_some(number)
}

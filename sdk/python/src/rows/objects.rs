//! Cells as Python objects.

use millrace_client::gateway::Value;
use millrace_client::{Column, DataType};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyType;

use super::cells::{Cell, from_hex};

static DECIMAL: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static UUID: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// A value that Python's type lacks, such as the date `infinity`, stays text.
pub(super) fn object<'py>(
    py: Python<'py>,
    column: &Column,
    cell: Cell<'_>,
) -> PyResult<Bound<'py, PyAny>> {
    if let Cell::Raw(bytes) = cell {
        return bytes.into_bound_py_any(py);
    }
    let Some(literal) = cell.literal(column)? else { return Ok(py.None().into_bound(py)) };
    let text = &*literal.text;
    match &column.data_type {
        DataType::Smallint | DataType::Integer | DataType::Bigint
            if let Ok(number) = text.parse::<i64>() =>
        {
            number.into_bound_py_any(py)
        }
        DataType::Real | DataType::Double if let Ok(number) = text.parse::<f64>() => {
            number.into_bound_py_any(py)
        }
        of => match (literal.parse(of), of) {
            (Some(_), DataType::Decimal(_)) => {
                DECIMAL.import(py, "decimal", "Decimal")?.call1((text,))
            }
            (Some(Value::Uuid(_)), _) => UUID.import(py, "uuid", "UUID")?.call1((text,)),
            (Some(Value::Boolean(value)), _) => value.into_bound_py_any(py),
            (Some(Value::Bytes(digits)), _) => from_hex(digits).into_bound_py_any(py),
            (Some(Value::Date(date)), _) => date.into_bound_py_any(py),
            (Some(Value::Time(time)), _) => time.into_bound_py_any(py),
            (Some(Value::Timestamp(time)), _) => time.into_bound_py_any(py),
            (Some(Value::Timestamptz(time)), _) => time.and_utc().into_bound_py_any(py),
            _ => text.into_bound_py_any(py),
        },
    }
}

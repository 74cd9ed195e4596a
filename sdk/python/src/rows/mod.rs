//! The keys or rows of an event, as Python values and as Arrow arrays.

mod arrow;
mod cells;
mod objects;

use std::sync::{Arc, OnceLock};

use arrow_array::ffi_stream::FFI_ArrowArrayStream;
use arrow_array::{RecordBatch, RecordBatchIterator};
use millrace_client::{Bytes, Column, DataType, RowChange, Schema};
use pyo3::prelude::*;
use pyo3::types::{PyCapsule, PyDict, PyIterator, PyList, PyString, PyTuple};

use self::cells::Cells;
use crate::convert::Result;

/// Rows with typed columns: an iterable of dicts, and an Arrow stream for DuckDB, Polars and PyArrow.
#[pyclass(frozen, module = "millrace")]
pub(crate) struct Rows {
    schema: Option<Arc<Schema>>,
    changes: Arc<Vec<RowChange>>,
    part: Part,
    /// DuckDB asks for the stream several times.
    batch: OnceLock<RecordBatch>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Keys,
    Rows,
    OldRows,
}

#[pymethods]
impl Rows {
    /// The names of the columns.
    #[getter]
    fn columns<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        PyTuple::new(py, self.typed_columns().iter().map(|column| &column.name))
    }

    fn __len__(&self) -> usize {
        self.present().count()
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        PyList::new(py, self.dicts(py)?)?.try_iter()
    }

    /// One item for each change of the event, which is None where that has no such row.
    fn _by_change<'py>(&self, py: Python<'py>) -> PyResult<Vec<Option<Bound<'py, PyDict>>>> {
        let mut dicts = self.dicts(py)?.into_iter();
        Ok(self.changes.iter().map(|of| self.part.of(of).and_then(|_| dicts.next())).collect())
    }

    #[pyo3(signature = (requested_schema = None))]
    fn __arrow_c_stream__<'py>(
        &self,
        py: Python<'py>,
        requested_schema: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyCapsule>> {
        // The interface lets a producer ignore it.
        drop(requested_schema);
        let batch = match self.batch.get() {
            Some(batch) => batch,
            None => {
                let columns = self.typed_columns();
                let batch =
                    py.detach(|| arrow::batch(&columns, &self.cells_with_keys(&columns)?))?;
                self.batch.get_or_init(|| batch)
            }
        };
        let batches = RecordBatchIterator::new([Ok(batch.clone())], batch.schema());
        PyCapsule::new_with_value(
            py,
            FFI_ArrowArrayStream::new(Box::new(batches)),
            c"arrow_array_stream",
        )
    }

    fn __repr__(&self) -> String {
        format!("<millrace.Rows of {} rows>", self.__len__())
    }
}

impl Rows {
    pub(crate) const fn new(
        schema: Option<Arc<Schema>>,
        changes: Arc<Vec<RowChange>>,
        part: Part,
    ) -> Self {
        Self { schema, changes, part, batch: OnceLock::new() }
    }

    fn present(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.changes.iter().filter_map(|change| Some((&change.key, self.part.of(change)?)))
    }

    /// A table without types has its keys and values as bytes.
    fn typed_columns(&self) -> Vec<Column> {
        let untyped = |name: &&str| Column::new(*name, DataType::Bytes);
        match (&self.schema, self.part) {
            (None, Part::Keys) => ["key"].iter().map(untyped).collect(),
            (None, _) => ["key", "value"].iter().map(untyped).collect(),
            (Some(schema), Part::Keys) => {
                let column =
                    |name: &String| schema.columns.iter().find(|of| of.name == *name).cloned();
                schema.key.iter().filter_map(column).collect()
            }
            (Some(schema), _) => schema.columns.clone(),
        }
    }

    fn cells(&self, columns: &[Column]) -> Result<Cells<'_>> {
        match self.schema {
            Some(_) => Cells::parse(columns, self.present().map(|(_, json)| &**json)),
            None => {
                Ok(Cells::untyped(columns.len(), self.present().map(|(key, row)| [&**key, &**row])))
            }
        }
    }

    /// A row may spell its key otherwise, such as 1.50 for 1.5. As strings, the two would not match.
    fn cells_with_keys(&self, columns: &[Column]) -> Result<Cells<'_>> {
        let mut cells = self.cells(columns)?;
        let Some(schema) = self.schema.as_ref().filter(|_| self.part != Part::Keys) else {
            return Ok(cells);
        };
        let indexes =
            schema.key.iter().filter_map(|name| columns.iter().position(|of| of.name == *name));
        let indexes = Vec::from_iter(indexes);
        let key_columns = Vec::from_iter(indexes.iter().map(|index| columns[*index].clone()));
        if key_columns
            .iter()
            .any(|of| matches!(of.data_type, DataType::Decimal(_) | DataType::Uuid))
        {
            cells.replace(
                &indexes,
                &Cells::parse(&key_columns, self.present().map(|(key, _)| &**key))?,
            );
        }
        Ok(cells)
    }

    fn dicts<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyDict>>> {
        let columns = self.typed_columns();
        let names = Vec::from_iter(columns.iter().map(|of| PyString::intern(py, &of.name)));
        let cells = self.cells(&columns)?;
        let dicts = cells.rows().map(|row| {
            let dict = PyDict::new(py);
            for ((name, column), cell) in names.iter().zip(&columns).zip(row) {
                dict.set_item(name, objects::object(py, column, *cell)?)?;
            }
            Ok(dict)
        });
        dicts.collect()
    }
}

impl Part {
    const fn of(self, change: &RowChange) -> Option<&Bytes> {
        match self {
            Self::Keys => Some(&change.key),
            Self::Rows => change.row.as_ref(),
            Self::OldRows => change.old_row.as_ref(),
        }
    }
}

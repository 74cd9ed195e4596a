//! Arguments from Python, and errors to it.

use std::time::Duration;

use millrace_client::{Bytes, Code, Conflict};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyString;

mod exceptions {
    pyo3::import_exception!(millrace._errors, Error);
    pyo3::import_exception!(millrace._errors, ClosedError);
    pyo3::import_exception!(millrace._errors, ConflictError);
    pyo3::import_exception!(millrace._errors, ForkError);
    pyo3::import_exception!(millrace._errors, OutcomeUnknownError);
    pyo3::import_exception!(millrace._errors, TimedOutError);
}

/// Longer timeouts, such as `math.inf`, are cut to ten years, which can be added to any instant.
const TIMEOUT_SECONDS_MAX: f64 = 10.0 * 365.0 * 86_400.0;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// An error that needs no GIL.
pub(crate) enum Failure {
    Client(millrace_client::Error),
    /// Names the object that was closed.
    Closed(&'static str),
    Forked,
    NoBatch(Duration),
}

/// A copy of `bytes`, a `bytearray`, or a `str` in UTF-8.
pub(crate) struct Data(pub(crate) Bytes);

/// A number of seconds.
pub(crate) struct Timeout(pub(crate) Duration);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.extract::<PyBackedBytes>() {
            Ok(Self(Bytes::copy_from_slice(&bytes)))
        } else if object.is_instance_of::<PyString>() {
            Ok(Self(object.extract::<String>()?.into()))
        } else {
            let found = object.get_type().name()?;
            Err(PyTypeError::new_err(format!("expected bytes, bytearray or str, not {found}")))
        }
    }
}

impl FromPyObject<'_, '_> for Timeout {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        match object.extract::<f64>()? {
            seconds @ 0.0.. => Ok(Self(Duration::from_secs_f64(seconds.min(TIMEOUT_SECONDS_MAX)))),
            seconds => Err(PyValueError::new_err(format!(
                "timeout ({seconds}) must be at least 0 seconds"
            ))),
        }
    }
}

impl From<millrace_client::Error> for Failure {
    fn from(error: millrace_client::Error) -> Self {
        Self::Client(error)
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        use exceptions::*;
        let arguments = |code: Code, detail: &str| {
            (format!("{code}: {detail}"), code.number(), code.name(), code == Code::TimedOut, ())
        };
        match failure {
            Failure::Closed(name) => {
                ClosedError::new_err(arguments(Code::Malformed, &format!("the {name} is closed")))
            }
            Failure::Forked => ForkError::new_err(arguments(
                Code::Malformed,
                "the connection was opened before a fork; connect again in this process",
            )),
            Failure::NoBatch(timeout) => TimedOutError::new_err(arguments(
                Code::TimedOut,
                &format!("no batch arrived in {timeout:?}"),
            )),
            Failure::Client(error) => {
                let code = error.code();
                let raise = match code {
                    _ if error.is_outcome_unknown() => OutcomeUnknownError::new_err,
                    Code::Conflict => ConflictError::new_err,
                    Code::TimedOut => TimedOutError::new_err,
                    _ => Error::new_err,
                };
                let conflicts: Vec<_> = error.conflicts().iter().filter_map(conflict).collect();
                raise((
                    error.to_string(),
                    code.number(),
                    code.name(),
                    error.is_retryable(),
                    conflicts,
                ))
            }
        }
    }
}

/// The fields of `millrace.Conflict`.
fn conflict(conflict: &Conflict) -> Option<(&'static str, Option<String>, Bytes, Option<Bytes>)> {
    match conflict.clone() {
        Conflict::Key { table, key } => Some(("key", Some(table.to_string()), key, None)),
        Conflict::Range { table, begin, end } => {
            Some(("range", Some(table.to_string()), begin, end))
        }
        Conflict::Lock(name) => Some(("lock", None, name, None)),
        Conflict::NextOffset(stream) => {
            Some(("next_offset", Some(stream.to_string()), Bytes::new(), None))
        }
        _ => None,
    }
}

//! Arguments from Python, and results and errors for it.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Cause, Consistency, Error, Expect, ScanRange, ScanRow, Seq, Value};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyTypeError;
use pyo3::import_exception;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyInt, PyMemoryView, PyString, PyTuple};

/// The longest duration, about 300 years. A longer one could overflow a deadline.
const SECONDS_MAX: f64 = 1e10;

import_exception!(catena.errors, FailedError);
import_exception!(catena.errors, InvalidError);
import_exception!(catena.errors, PositionLostError);
import_exception!(catena.errors, QuotaExceededError);
import_exception!(catena.errors, SecurityError);
import_exception!(catena.errors, UnavailableError);
import_exception!(catena.errors, UnknownOutcomeError);

pub(crate) fn exception(error: Error) -> PyErr {
    if let Some(prefix) = error.exceeded_quota().filter(|_| !error.is_unknown()) {
        return QuotaExceededError::new_err((error.to_string(), error.code(), prefix.to_vec()));
    }
    let new = match error.cause() {
        _ if error.is_unknown() => UnknownOutcomeError::new_err,
        _ if error.security().is_some() => SecurityError::new_err,
        _ if error.is_retryable() => UnavailableError::new_err,
        Cause::Compacted { .. } | Cause::OutOfRange(_) => PositionLostError::new_err,
        Cause::Invalid(_) | Cause::NotANumber | Cause::Overflow | Cause::ValueTooLarge => {
            InvalidError::new_err
        }
        _ => FailedError::new_err,
    };
    // The message of an invalid request has the fix already.
    let message = match error.cause() {
        Cause::Invalid(_) => error.to_string(),
        _ => format!("{error}; {}", error.help()),
    };
    new((message, error.code()))
}

pub(crate) fn invalid(why: impl Into<String>) -> PyErr {
    exception(Error::Failed(Cause::Invalid(why.into())))
}

fn wrong_type(expected: &str, found: &Bound<'_, PyAny>) -> PyErr {
    match found.get_type().name() {
        Ok(name) => PyTypeError::new_err(format!("expected {expected}, not {name}")),
        Err(error) => error,
    }
}

/// A key or a value: a `str` as UTF-8, or any buffer of bytes.
pub(crate) struct Data(pub(crate) Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Self(Bytes::copy_from_slice(bytes.as_bytes())));
        }
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Self(Bytes::copy_from_slice(text.to_str()?.as_bytes())));
        }
        // Its items may be wider than a byte. The class is final, so this runs no Python code.
        if object.is_instance_of::<PyMemoryView>() {
            return object.call_method0("tobytes")?.extract();
        }
        let buffer = PyBuffer::<u8>::get(&object);
        let buffer = buffer.map_err(|_| wrong_type("str or bytes", &object))?;
        Ok(Self(buffer.to_vec(object.py())?.into()))
    }
}

impl From<Data> for Bytes {
    fn from(data: Data) -> Self {
        data.0
    }
}

/// A number of seconds, or a `timedelta`.
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let seconds = object.extract::<f64>();
        let seconds = seconds.or_else(|_| object.call_method0("total_seconds")?.extract());
        let seconds = seconds.map_err(|_| wrong_type("seconds or a timedelta", &object))?;
        if !(0.0..=SECONDS_MAX).contains(&seconds) {
            let why = format!("a duration is 0 to {SECONDS_MAX} seconds, not {seconds}");
            return Err(invalid(why));
        }
        Ok(Self(Duration::from_secs_f64(seconds)))
    }
}

/// Completes after `timeout`, or never.
pub(crate) async fn elapsed(timeout: Option<Seconds>) {
    match timeout {
        Some(Seconds(Duration::ZERO)) => {}
        Some(Seconds(timeout)) => tokio::time::sleep(timeout).await,
        None => std::future::pending().await,
    }
}

/// Converts `None` (absent), `True` (present), a version or a value.
pub(crate) fn expect(object: &Bound<'_, PyAny>) -> PyResult<Expect> {
    Ok(if object.is_none() {
        Expect::Absent
    } else if object.is_instance_of::<PyBool>() {
        Expect::Present
    } else if object.is_instance_of::<PyInt>() {
        Expect::Version(Seq::new(object.extract()?))
    } else {
        Expect::Value(object.extract::<Data>()?.0)
    })
}

/// Converts the name of a level, a `Stale`, which is a tuple, or a version.
pub(crate) fn consistency(object: &Bound<'_, PyAny>) -> PyResult<Consistency> {
    let name = object.cast::<PyString>().ok();
    match name.map(|name| name.to_str()).transpose()? {
        Some("linearizable") => Ok(Consistency::Linearizable),
        Some("seen") => Ok(Consistency::Seen),
        None if object.is_instance_of::<PyTuple>() => {
            let (lag,): (Option<Seconds>,) = object.extract()?;
            let lag_ms_max = lag.map(|lag| lag.0.as_millis() as u64);
            Ok(Consistency::Stale { lag_ms_max })
        }
        None if object.is_instance_of::<PyInt>() => {
            Ok(Consistency::AtLeast(Seq::new(object.extract()?)))
        }
        _ => Err(invalid(
            "the consistency is \"linearizable\", \"seen\", a catena.Stale or a catena.Version",
        )),
    }
}

/// Converts `(prefix, start, end, limit, reverse)` to the keys that meet all three bounds.
pub(crate) fn range(object: &Bound<'_, PyAny>) -> PyResult<ScanRange> {
    let (prefix, start, end, limit, reverse): (Data, Data, Option<Data>, _, _) =
        object.extract()?;
    let mut range = ScanRange::prefix(prefix);
    range.start = range.start.max(start.0);
    range.end = range.end.into_iter().chain(end.map(Bytes::from)).min();
    (range.limit, range.reverse) = (limit, reverse);
    Ok(range)
}

/// Converts the steps of a `catena.Batch`, each a method's name, a key, an argument and a TTL.
pub(crate) fn batch(object: &Bound<'_, PyAny>) -> PyResult<Batch> {
    object.try_iter()?.try_fold(Batch::new(), |batch, step| {
        let (name, key, argument, ttl): (String, Data, Bound<'_, PyAny>, Option<Seconds>) =
            step?.extract()?;
        Ok(match (name.as_str(), ttl.map(|ttl| ttl.0)) {
            ("expect", _) => batch.expect(key, expect(&argument)?),
            ("read", _) => batch.read(key),
            ("put", None) => batch.put(key, argument.extract::<Data>()?),
            ("put", Some(ttl)) => batch.put_with_ttl(key, argument.extract::<Data>()?, ttl),
            ("put_keeping_ttl", _) => batch.put_keeping_ttl(key, argument.extract::<Data>()?),
            ("delete", _) => batch.delete(key),
            ("increment", _) => batch.increment(key, argument.extract()?),
            ("append", _) => batch.append(key, argument.extract::<Data>()?),
            ("set_ttl", ttl) => batch.set_ttl(key, ttl),
            ("otherwise", _) => batch.otherwise(),
            _ => return Err(invalid(format!("a batch has no step {name}"))),
        })
    })
}

/// The fields of a `catena.Row`: key, value, version and TTL.
pub(crate) type Row = (Bytes, Bytes, u64, Option<f64>);

pub(crate) fn row(key: Bytes, found: Value) -> Row {
    let ttl = found.ttl.map(|ttl| ttl.as_secs_f64());
    (key, found.value, found.version.get(), ttl)
}

pub(crate) fn scanned(rows: Vec<ScanRow>) -> Vec<Row> {
    let row = |row: ScanRow| {
        let ttl = row.ttl.map(|ttl| ttl.as_secs_f64());
        (row.key, row.value, row.version.get(), ttl)
    };
    rows.into_iter().map(row).collect()
}

pub(crate) fn values(rows: Vec<Option<Value>>) -> Vec<Option<Bytes>> {
    rows.into_iter().map(|row| Some(row?.value)).collect()
}

//! An operation in progress, and the two ways to wait for it.
//!
//! The caller polls the operation itself. No result exists until it is delivered, so a canceled
//! wait loses no event of a watch, and leaves no lock behind.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use catena_client::Error;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::convert::exception;
use crate::driver::{Driver, Local};

/// The longest wait without a return to Python, which then runs its signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// A result that becomes a Python object once the GIL is held.
pub(crate) type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

pub(crate) fn output<T>(result: Result<T, Error>) -> Output
where
    T: for<'py> IntoPyObject<'py> + Send + 'static,
{
    Box::new(|py| result.map_err(exception)?.into_py_any(py))
}

/// An operation. It makes progress only in `wait` and `poll`, which return its result in a tuple,
/// or `None` while it is pending.
#[pyclass]
pub(crate) struct Call(Option<Local<Mutex<BoxFuture<'static, Output>>>>);

impl Call {
    pub(crate) fn new<T>(
        driver: &'static Driver,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self::of_output(driver, operation.map(output).boxed())
    }

    pub(crate) fn of_output(driver: &'static Driver, future: BoxFuture<'static, Output>) -> Self {
        // The mutex is never locked. A Python class must be `Sync`.
        Self(Some(Local::new(driver, Mutex::new(future))))
    }

    fn pending(&mut self) -> PyResult<(&'static Driver, &mut BoxFuture<'static, Output>)> {
        let ended = || PyRuntimeError::new_err("the call has ended");
        let future = self.0.as_mut().ok_or_else(ended)?;
        Ok((future.driver, future.get_mut()?.get_mut()))
    }

    fn finish(&mut self, py: Python<'_>, output: Output) -> PyResult<Option<(Py<PyAny>,)>> {
        self.cancel();
        Ok(Some((output(py)?,)))
    }
}

#[pymethods]
impl Call {
    /// Blocks for a short time, without the GIL.
    fn wait(&mut self, py: Python<'_>) -> PyResult<Option<(Py<PyAny>,)>> {
        let (driver, future) = self.pending()?;
        let output = py.detach(|| driver.wait(future, SIGNAL_INTERVAL));
        output.map_or(Ok(None), |output| self.finish(py, output))
    }

    /// Does not block. `wakeups` reports `id` when the call should be polled again.
    fn poll(
        &mut self,
        py: Python<'_>,
        wakeups: &Wakeups,
        id: usize,
    ) -> PyResult<Option<(Py<PyAny>,)>> {
        let (driver, future) = self.pending()?;
        let queue = Arc::clone(&wakeups.0);
        let waker = Waker::from(Arc::new(Wakeup { queue, id }));
        let _timers = driver.runtime.enter();
        match future.poll_unpin(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => self.finish(py, output),
            Poll::Pending => Ok(None),
        }
    }

    /// Drops the operation, without waiting for the garbage collector.
    fn cancel(&mut self) {
        self.0 = None;
    }
}

/// The IDs of the calls that an event loop should poll. Its socket is readable while there are any.
#[pyclass(frozen)]
pub(crate) struct Wakeups(Arc<Queue>);

struct Queue {
    /// Holds a few IDs for each pending call.
    ids: Mutex<Vec<usize>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self(Arc::new(Queue {
            ids: Mutex::default(),
            reader,
            writer,
        })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take(&self) -> Vec<usize> {
        // Read first: an ID that is added after the list was taken must leave its byte behind.
        drop((&self.0.reader).read(&mut [0; 16]));
        std::mem::take(&mut self.0.ids.lock())
    }
}

struct Wakeup {
    queue: Arc<Queue>,
    id: usize,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let mut ids = self.queue.ids.lock();
        ids.push(self.id);
        if ids.len() == 1 {
            drop(ids);
            // This fails only if the socket is full, and then it is readable already.
            drop((&self.queue.writer).write(&[0]));
        }
    }
}

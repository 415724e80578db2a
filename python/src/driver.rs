//! The Tokio runtimes of a process, and the values that must stay in that process.
//!
//! Passing each request to another thread and back would double the time of a get. A thread that
//! waits for a call therefore runs the runtime's tasks itself. A background thread runs them at all
//! other times, so that locks are renewed while Python computes.

use std::io;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use pyo3::PyResult;
use pyo3::exceptions::PyRuntimeError;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// The time without a new wait after which the background thread runs the tasks again. Background
/// work is late by at most twice this, which is little beside the shortest TTL of a lock.
const HANDOVER_DELAY: Duration = Duration::from_millis(5);

/// A runtime and its background thread. It lives as long as the process.
pub(crate) struct Driver {
    pub(crate) runtime: Runtime,
    process: u32,
    /// Notified whenever a thread begins to wait for a call.
    waiting: Notify,
}

impl Driver {
    /// Returns this process's driver for blocking or for asyncio clients. They are separate,
    /// because an event loop would suffer the [`HANDOVER_DELAY`] after each blocking call.
    pub(crate) fn get(is_blocking: bool) -> io::Result<&'static Self> {
        // Locked only under the GIL, so never during a fork.
        static DRIVERS: Mutex<[Option<&Driver>; 2]> = Mutex::new([None; 2]);
        let slot = &mut DRIVERS.lock()[usize::from(is_blocking)];
        if let Some(driver) = slot.filter(|driver| !driver.is_inherited()) {
            return Ok(driver);
        }
        let driver = &*Box::leak(Box::new(Self {
            runtime: Builder::new_current_thread().enable_all().build()?,
            process: std::process::id(),
            waiting: Notify::new(),
        }));
        let thread = std::thread::Builder::new().name("catena".into());
        thread.spawn(|| driver.run_while_nobody_waits())?;
        Ok(slot.insert(driver))
    }

    fn is_inherited(&self) -> bool {
        self.process != std::process::id()
    }

    fn run_while_nobody_waits(&self) {
        loop {
            self.runtime.block_on(self.waiting.notified());
            std::thread::sleep(HANDOVER_DELAY);
            while self.waiting.notified().now_or_never().is_some() {
                std::thread::sleep(HANDOVER_DELAY);
            }
        }
    }

    /// Runs the tasks on this thread until `future` completes, or for at most `limit`.
    pub(crate) fn wait<F: Future>(&self, future: F, limit: Duration) -> Option<F::Output> {
        // A future that is ready at once runs no task, so it must not stop the background thread.
        let take_over = async {
            self.waiting.notify_one();
            tokio::time::sleep(limit).await;
        };
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                output = future => Some(output),
                () = take_over => None,
            }
        })
    }
}

/// A value that uses a driver, and that a forked process neither uses nor drops.
///
/// The child shares the parent's sockets and epoll instance, and has copies of mutexes that no
/// thread will unlock. Even a drop could hang, or disconnect the parent.
pub(crate) struct Local<T> {
    pub(crate) driver: &'static Driver,
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) const fn new(driver: &'static Driver, value: T) -> Self {
        let value = Some(value);
        Self { driver, value }
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        let value = self.value.as_ref().filter(|_| !self.driver.is_inherited());
        value.ok_or_else(inherited)
    }

    pub(crate) fn get_mut(&mut self) -> PyResult<&mut T> {
        let value = self.value.as_mut().filter(|_| !self.driver.is_inherited());
        value.ok_or_else(inherited)
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.driver.is_inherited() {
            std::mem::forget(self.value.take());
        }
    }
}

fn inherited() -> pyo3::PyErr {
    PyRuntimeError::new_err(
        "a scan, watch, lock or transaction cannot be used after a fork: begin a new one in this \
         process",
    )
}

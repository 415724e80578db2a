//! A lock that is held.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_client::Expect;
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Seconds, elapsed};
use crate::driver::{Driver, Local};

/// The longest time between two checks for a loss. `Lock::lost` would borrow the lock, and so keep
/// another thread from releasing it. An expiry is noticed on time, whatever this is.
const LOSS_INTERVAL: Duration = Duration::from_millis(50);

type Held = Mutex<Option<catena_client::Lock>>;

#[pyclass(frozen)]
pub(crate) struct Lock {
    /// Empty after the release.
    held: Local<Arc<Held>>,
    #[pyo3(get)]
    token: u64,
    /// The value of the lock's key while this holder has it.
    #[pyo3(get)]
    row: Option<Bytes>,
}

impl Lock {
    pub(crate) fn new(driver: &'static Driver, lock: catena_client::Lock) -> Self {
        let guard = lock.guard();
        let row = guard.conditions().find_map(|(_, expect)| match expect {
            Expect::Value(row) => Some(row.clone()),
            _ => None,
        });
        Self {
            token: lock.token(),
            row,
            held: Local::new(driver, Arc::new(Mutex::new(Some(lock)))),
        }
    }
}

fn remaining(held: &Held) -> Option<Duration> {
    held.lock().as_ref()?.remaining().ok()
}

#[pymethods]
impl Lock {
    fn is_held(&self) -> bool {
        self.held.get().is_ok_and(|held| remaining(held).is_some())
    }

    /// Returns true once the lock is lost or released, and false after the timeout.
    fn wait_lost(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let held = Arc::clone(self.held.get()?);
        let lost = async move {
            while let Some(remaining) = remaining(&held) {
                tokio::time::sleep(remaining.min(LOSS_INTERVAL)).await;
            }
        };
        Ok(Call::new(self.held.driver, async {
            tokio::select! {
                biased;
                () = lost => Ok(true),
                () = elapsed(timeout) => Ok(false),
            }
        }))
    }

    /// Returns true if the lock was held until now.
    fn release(&self) -> PyResult<Call> {
        let lock = self.held.get()?.lock().take();
        Ok(Call::new(self.held.driver, async {
            match lock {
                Some(lock) => lock.release().await,
                None => Ok(false),
            }
        }))
    }
}

//! The latencies and the rate of one run.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::Result;

/// Time at the start of a run whose operations are not measured.
const WARM_UP: Duration = Duration::from_millis(500);

/// The measurements of one run. Clones share them.
#[derive(Clone)]
pub(crate) struct Meter {
    from: Instant,
    /// `None` if the run ends with its work.
    until: Option<Instant>,
    counts: Arc<Mutex<Counts>>,
}

struct Counts {
    latencies_us: Histogram<u64>,
    /// The operations with those of the warm-up, which the servers' CPU time includes.
    operations: u64,
}

impl Meter {
    /// Starts a run. One without a length has no warm-up.
    pub(crate) fn start(seconds: Option<u32>) -> Result<Self> {
        let from = Instant::now() + seconds.map_or(Duration::ZERO, |_| WARM_UP);
        let counts = Counts {
            latencies_us: Histogram::new(3)?,
            operations: 0,
        };
        Ok(Self {
            from,
            until: seconds.map(|seconds| from + Duration::from_secs(seconds.into())),
            counts: Arc::new(Mutex::new(counts)),
        })
    }

    /// Returns the start time of the next operation, or `None` at the end of the run.
    pub(crate) fn begin(&self) -> Option<Instant> {
        Some(Instant::now()).filter(|now| self.until.is_none_or(|until| *now < until))
    }

    /// Records an operation. It is measured if it ends after the warm-up.
    pub(crate) fn record(&self, began: Instant, ended: Instant) -> Result<()> {
        let mut counts = self.counts();
        counts.operations += 1;
        if ended >= self.from {
            let latency_us = (ended - began).as_micros().try_into()?;
            counts.latencies_us.record(latency_us)?;
        }
        Ok(())
    }

    /// Returns the result, once the last operation has ended.
    pub(crate) fn report(&self) -> Result<Value> {
        let counts = self.counts();
        let latencies = &counts.latencies_us;
        if latencies.is_empty() {
            return Err("no operation has ended after the warm-up: raise --seconds".into());
        }
        Ok(json!({
            "operations": counts.operations,
            "ops_per_s": latencies.len() as f64 / self.from.elapsed().as_secs_f64(),
            "p50_us": latencies.value_at_quantile(0.5),
            "p99_us": latencies.value_at_quantile(0.99),
            "max_us": latencies.max(),
        }))
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

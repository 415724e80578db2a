//! Operations that no [`Workload`] has. The generator runs each in the place of a put, so that it
//! is scheduled and measured like every other load.

pub(crate) mod accounts;
pub(crate) mod bystander;
pub(crate) mod commands;
pub(crate) mod floods;
pub(crate) mod holders;
pub(crate) mod puts;
pub(crate) mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use catena_bench::{Connection, Load, Workload};
use catena_proto::rng::{Rng, mix};
use serde_json::Value;

use crate::args::Args;
use crate::{Error, Result, report};

/// The state of one client, which repeats one kind of operation.
trait Operation: Clone + Send + 'static {
    /// Runs the operation once. It may write `value`, which is a random one.
    fn run(&mut self, value: Bytes, rng: &mut Rng) -> impl Future<Output = Result<()>> + Send;
}

#[derive(Clone)]
struct AsPut<O> {
    operation: O,
    rng: Rng,
    longest_us: Arc<AtomicU64>,
}

impl<O: Operation> Connection for AsPut<O> {
    type Error = Error;

    async fn put(&mut self, _: Bytes, value: Bytes) -> Result<()> {
        let began = Instant::now();
        self.operation.run(value, &mut self.rng).await?;
        let took_us = began.elapsed().as_micros().try_into()?;
        self.longest_us.fetch_max(took_us, Ordering::Relaxed);
        Ok(())
    }

    async fn get(&mut self, _: Bytes) -> Result<()> {
        unreachable!("the workload has only puts")
    }

    async fn scan(&mut self, _: Bytes, _: u64) -> Result<()> {
        unreachable!("the workload has only puts")
    }
}

/// Returns the instance of the store for each client.
fn clients<S: Clone>(args: &Args, pool: &[S]) -> impl Iterator<Item = S> {
    pool.iter().cloned().cycle().take(args.clients.get())
}

/// Measures with one worker for each of `clients`. The result also has `max_us`, which includes the
/// warm-up: a starved operation may begin there and outlast the measurement.
async fn measure(args: &Args, clients: impl IntoIterator<Item: Operation>) -> Result<Value> {
    let longest_us = Arc::new(AtomicU64::new(0));
    let mut seeds = Rng::new(mix(args.seed.into()));
    let workers = Vec::from_iter(clients.into_iter().map(|operation| AsPut {
        operation,
        rng: Rng::new(seeds.next_u64()),
        longest_us: longest_us.clone(),
    }));
    let load = Load {
        workload: Workload::Put,
        workers: workers.len(),
        ..args.load()
    };
    let measurement = catena_bench::measure(&workers, &load, &args.server_pids).await?;
    let mut result = report(args, &measurement)?;
    result["max_us"] = longest_us.load(Ordering::Relaxed).into();
    Ok(result)
}

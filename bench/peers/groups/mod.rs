//! The groups of measurements. Each starts new systems, and stops them when it ends.

mod clients;
mod grpc;
mod large;
mod shards;
mod ycsb;

use std::time::{Duration, Instant};

use catena_bench::Keys;
use futures::future::LocalBoxFuture;

use crate::BoxError;
use crate::args::{Args, Group};
use crate::load::{Sample, Scenario, measure};
use crate::preload::preload;
use crate::report::results::Results;
use crate::systems::System;
use crate::systems::servers::Servers;

/// One measurement of each round: its name in the results, the system, and the load.
type Step<'a> = (&'static str, &'a Servers, Scenario);

/// The function that measures one or two groups.
type Measure = for<'r> fn(&'r mut Run<'_>) -> LocalBoxFuture<'r, Result<(), BoxError>>;

/// One run of the benchmark.
pub(crate) struct Run<'a> {
    args: &'a Args,
    pub(crate) results: Results,
    started: Instant,
    /// The last seed that a measurement used.
    seed: u64,
}

impl<'a> Run<'a> {
    pub(crate) fn new(args: &'a Args) -> Self {
        Self {
            args,
            results: Results::default(),
            started: Instant::now(),
            seed: 0,
        }
    }

    /// Measures the selected groups, and returns the errors of those that failed.
    pub(crate) async fn all_groups(&mut self) -> Vec<String> {
        // Groups in one entry share their systems. Those that write the most come last, because the
        // disk stays busy after their data is removed.
        let all: [(&[Group], Measure); 6] = [
            (&[Group::Clients, Group::Latency], |run| {
                Box::pin(clients::small_values(run))
            }),
            (&[Group::Grpc], |run| Box::pin(grpc::measure(run))),
            (&[Group::Ycsb], |run| Box::pin(ycsb::measure(run))),
            (&[Group::Shards], |run| Box::pin(shards::measure(run))),
            (&[Group::Large, Group::Kvrocks], |run| {
                Box::pin(large::measure(run))
            }),
            (&[Group::Values], |run| Box::pin(clients::large_values(run))),
        ];
        let mut failed = Vec::new();
        for (groups, measure) in all {
            let selected = groups.iter().filter(|group| self.args.includes(**group));
            let names = Vec::from_iter(selected.map(|group| format!("{group:?}").to_lowercase()));
            if names.is_empty() {
                continue;
            }
            let names = names.join(", ");
            self.progress(&format!("group {names}"));
            if let Err(why) = measure(self).await {
                self.progress(&format!("group {names} failed: {why}"));
                failed.push(format!("{names}: {why}"));
            }
        }
        self.progress("done");
        failed
    }

    fn progress(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs();
        eprintln!("[{:2}:{:02}] {text}", seconds / 60, seconds % 60);
    }

    /// Starts those of `systems` whose binary is given.
    async fn start(&self, systems: &[System]) -> Result<Vec<Servers>, BoxError> {
        let mut all = Vec::new();
        for &system in systems {
            if let Some(binary) = self.args.binary(system) {
                all.push(Servers::start(system, binary, &[]).await?);
            }
        }
        Ok(all)
    }

    async fn preload(&self, servers: &Servers, keys: &Keys, indexed: bool) -> Result<(), BoxError> {
        self.progress(&format!(
            "loading {} keys into {}",
            keys.count(),
            servers.system.name()
        ));
        preload(servers, keys, indexed).await
    }

    /// Runs a scenario with a seed and inserted keys that no earlier measurement used.
    async fn sample(&mut self, servers: &Servers, scenario: &Scenario) -> Result<Sample, BoxError> {
        self.seed += 1;
        let scenario = Scenario {
            seed: self.seed,
            keys: scenario.keys.clone().inserting_after(self.seed << 32),
            ..scenario.clone()
        };
        measure(servers, &scenario).await
    }

    /// Runs all steps in each of `--runs` rounds. After a step, waits up to `settle` for its
    /// system's background work, which would slow the next system.
    async fn rounds(&mut self, steps: &[Step<'_>], settle: Duration) -> Result<(), BoxError> {
        for round in 1..=self.args.runs {
            for (name, servers, scenario) in steps {
                let sample = self.sample(servers, scenario).await?;
                self.record(round, name, servers.system, sample);
                if !settle.is_zero() {
                    servers.settle(settle).await;
                }
            }
        }
        Ok(())
    }

    fn record(&mut self, round: u64, name: &'static str, system: System, sample: Sample) {
        self.progress(&format!(
            "{round}/{}  {name:36} {:7} {:>9.0}/s  p50 {:>8.1} us",
            self.args.runs,
            system.name(),
            sample.per_second,
            sample.p50_us
        ));
        self.results.add(name, system, sample);
    }
}

/// Returns the steps that run each scenario on each system before the next scenario.
fn on_each<'a>(all: &'a [Servers], scenarios: &[(&'static str, Scenario)]) -> Vec<Step<'a>> {
    let steps = scenarios
        .iter()
        .flat_map(|(name, scenario)| all.iter().map(|servers| (*name, servers, scenario.clone())));
    steps.collect()
}

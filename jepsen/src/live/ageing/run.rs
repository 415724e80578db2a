//! Drives an ageing run: cycles of phases and checkpoints, then restarts.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use catena_proto::rng::Rng;

use super::probes::{self, Histograms};
use super::store::Store;
use super::summary::{Summary, mib};
use super::verdict::{Measurement, Observations, PhaseRecord, millis};
use super::{Abort, Cluster, Phase, Plan, checkpoint, full_disk, load, usage};
use crate::live::testbed::Member;

/// The interval at which disk and memory use are sampled and exits are noticed.
const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// The time that a node has to shut down cleanly before it is killed.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(30);

/// Runs the ageing workload. The run ends early if `stop_requested` resolves. `progress` is called
/// with a line of text for each step.
pub async fn run(
    cluster: &Cluster<'_>,
    plan: &Plan,
    stop_requested: impl Future<Output = ()>,
    progress: &dyn Fn(&str),
) -> Summary {
    let began = Instant::now();
    let observations = RefCell::new(Observations {
        memory_budget_bytes: plan.memory_budget_bytes,
        ..Observations::default()
    });
    let work = async {
        checkpoint::complete_chains(cluster, plan.replicas).await?;
        let store = Store::connect(cluster, &observations).await?;
        let mut run = Run {
            cluster,
            plan,
            store: &store,
            progress,
            began,
            rng: Rng::new(plan.seed),
            histograms: Histograms::default(),
        };
        run.cycles().await?;
        run.restarts().await
    };
    let ended = tokio::select! {
        ended = Box::pin(work) => ended,
        ended = sample_until_exit(cluster, &observations) => ended,
        () = stop_requested => Err(Abort::Harness("the run was stopped".into())),
    };
    let mut observations = observations.into_inner();
    match ended {
        Ok(()) => {}
        Err(Abort::Stalled(why)) => observations.stall = Some(why),
        Err(Abort::Harness(why)) => observations.interruption = Some(why),
    }
    for death in cluster.testbed.unexpected_exits() {
        let mut lines = death.last_words.lines();
        let last_line = lines.rfind(|line| !line.starts_with("help:"));
        let last_line = last_line.unwrap_or_default();
        let exit = format!("{} ended with {}: {last_line}", death.member, death.status);
        observations.exits.push(exit);
    }
    Summary::new(plan, began.elapsed(), observations)
}

/// Starts every node, and waits until chains of at least `replicas` members serve.
async fn start_nodes(cluster: &Cluster<'_>, replicas: usize) -> Result<(), Abort> {
    for node in cluster.nodes() {
        let started = cluster.testbed.ensure_running(node).await;
        started.map_err(|why| Abort::Harness(why.to_string()))?;
    }
    checkpoint::complete_chains(cluster, replicas)
        .await
        .map(drop)
}

/// Records the nodes' peak disk and memory use, and returns once a process has exited unexpectedly.
async fn sample_until_exit(
    cluster: &Cluster<'_>,
    observations: &RefCell<Observations>,
) -> Result<(), Abort> {
    while cluster.testbed.unexpected_exits().is_empty() {
        let usage = usage::largest(cluster).await?;
        let peak = observations.borrow().peak.max(usage);
        observations.borrow_mut().peak = peak;
        tokio::time::sleep(SAMPLE_EVERY).await;
    }
    Ok(())
}

struct Run<'a> {
    cluster: &'a Cluster<'a>,
    plan: &'a Plan,
    store: &'a Store<'a>,
    progress: &'a dyn Fn(&str),
    began: Instant,
    rng: Rng,
    /// The probe latencies of all completed phases.
    histograms: Histograms,
}

impl Run<'_> {
    fn report(&self, text: &str) {
        (self.progress)(&format!("{:>5} s  {text}", self.began.elapsed().as_secs()));
    }

    async fn cycles(&mut self) -> Result<(), Abort> {
        probes::prepare(self.store).await?;
        let phases = &self.plan.phases;
        let steps = (1..).flat_map(|cycle| phases.iter().map(move |phase| (cycle, *phase)));
        for (cycle, phase) in steps {
            if cycle > 1 && self.began.elapsed() >= self.plan.length {
                break;
            }
            let name = format!("{phase} {cycle}");
            self.report(&name);
            let record = self.phase(phase, cycle, name.clone()).await?;
            self.store.observations.borrow_mut().phases.push(record);
            self.checkpoint(self.plan.replicas, &name).await?;
        }
        Ok(())
    }

    /// Runs one phase, with probes alongside it.
    async fn phase(
        &mut self,
        phase: Phase,
        cycle: u64,
        name: String,
    ) -> Result<PhaseRecord, Abort> {
        let (store, plan, rng) = (self.store, self.plan, &mut self.rng);
        let (began, done) = (Instant::now(), Cell::new(false));
        let load = async {
            let measurement: Result<Measurement, Abort> = match phase {
                Phase::Queue => load::queue(store, plan, rng, cycle).await,
                Phase::Churn => load::churn(store, plan, rng).await,
                Phase::FillDelete => load::fill_delete(store, plan, rng).await,
                _ => full_disk::run(self.cluster, store, plan, rng, phase).await,
            };
            done.set(true);
            measurement
        };
        let probes = probes::run(store, !phase.fills_a_disk(), &done);
        let (mut measurement, histograms) = tokio::try_join!(Box::pin(load), Box::pin(probes))?;
        if phase == Phase::Queue {
            measurement = load::measure_drained_queues(store).await?;
        }
        self.histograms.merge(&histograms);
        store.observations.borrow_mut().latency = self.histograms.percentiles();
        Ok(PhaseRecord {
            name,
            elapsed_ms: millis(began.elapsed()),
            latency: histograms.percentiles(),
            measurement,
        })
    }

    async fn checkpoint(&self, replicas: usize, after: &str) -> Result<(), Abort> {
        let point = checkpoint::take(self.cluster, self.store, replicas, after).await?;
        let mut observations = self.store.observations.borrow_mut();
        observations.checkpoints.push(point.clone());
        let checks = observations.checks().into_iter();
        let failed = checks.filter(|check| !check.passed);
        let failed: String = failed.map(|c| format!("; FAILED {}", c.check)).collect();
        self.report(&format!(
            "  live {}, state {}, log {} after {:.1} s idle; {} rows on {} replicas{failed}",
            mib(point.live_bytes),
            mib(point.state_bytes),
            mib(point.log_bytes),
            point.settled_ms as f64 / 1e3,
            point.rows_compared,
            point.replicas_compared,
        ));
        Ok(())
    }

    /// Kills and restarts all nodes, then shuts them down cleanly and restarts them, with a
    /// checkpoint after each restart. The masters are killed first, so that no member is replaced
    /// and each replica has only what its own disk kept.
    async fn restarts(&self) -> Result<(), Abort> {
        let (testbed, nodes) = (self.cluster.testbed, self.cluster.nodes());
        let masters = testbed.members().filter(|m| matches!(m, Member::Master(_)));
        testbed.retire(&masters.collect::<Vec<_>>()).await;

        self.report("killing all nodes");
        testbed.kill_all(&nodes).await;
        self.start_and_check("a kill of all nodes").await?;

        self.report("shutting down all nodes");
        let leaving = nodes
            .iter()
            .map(|n| testbed.terminate(*n, SHUTDOWN_TIME_MAX));
        futures::future::join_all(leaving).await;
        self.start_and_check("a shutdown of all nodes").await
    }

    async fn start_and_check(&self, after: &str) -> Result<(), Abort> {
        // The masters may have been in the middle of a reorder, which leaves a chain one short.
        let replicas = self.plan.replicas.saturating_sub(1);
        start_nodes(self.cluster, replicas).await?;
        self.checkpoint(replicas, after).await
    }
}

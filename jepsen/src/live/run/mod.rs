//! Drives one live run: applies load under faults, heals everything, and then runs the final
//! checks.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads the clock, sleeps, and runs checks alongside the load"
)]

mod final_checks;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::load::etcd::Compactions;
use super::load::ledger::Ledger;
use super::load::segment::{Segment, SegmentSpec};
use super::load::{ReplyStats, Workload};
use super::nemesis::{self, FaultContext, FaultEvent, Kind, Phase, Topology};
use super::secure::{Journal, Secured};
use super::summary::{FaultRecord, Summary};
use super::testbed::{Member, TestbedError};
use super::timeline::Timeline;
use super::verify::{self, WorkloadResults};
use super::{penalties, probe};
use crate::check::report::Verdict;

/// The duration of a history segment. Its history has about ten megabytes and takes a second or two
/// to check.
const SEGMENT_DURATION: Duration = Duration::from_secs(180);
/// Number of passing histories kept besides the newest one. Failing ones are all kept.
const PASSED_HISTORIES_KEPT: usize = 2;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Duration of the fault phase.
    pub length: Duration,
    /// The seed of the faults and of the clients' requests.
    pub seed: u64,
    /// The kinds of faults to choose from.
    pub kinds: Vec<Kind>,
    /// The workloads to run.
    pub workloads: Vec<Workload>,
    /// Number of clients per workload.
    pub clients: u64,
    /// Number of members in a complete chain.
    pub replicas: usize,
    /// The path of the history file.
    pub history: PathBuf,
}

/// A failure of the harness, which leaves the run without a result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The history could not be written or read.
    #[error("cannot access the history {}: {why}", path.display())]
    History {
        /// The path of the history file.
        path: PathBuf,
        /// The error from accessing the file.
        why: io::Error,
    },
    /// The testbed failed.
    #[error(transparent)]
    Lab(#[from] TestbedError),
}

/// A progress event for the user.
#[derive(Clone, Debug)]
pub enum Progress {
    /// A fault started, ended, was skipped or produced a finding.
    Fault(FaultEvent),
    /// The run has entered the stage with this description.
    Part(String),
}

struct Run<'a> {
    context: &'a FaultContext<'a>,
    plan: &'a Plan,
    secured: Option<&'a Secured<'a>>,
    journal: &'a Journal<'a>,
    report: &'a (dyn Fn(Progress) + Sync),
    began: Instant,
    members: Vec<(Member, String)>,
    timeline: Arc<Timeline>,
    ledger: Arc<Mutex<Ledger>>,
    replies: Arc<Mutex<ReplyStats>>,
    compactions: Arc<Compactions>,
    /// The running checks of finished segments.
    checks: JoinSet<Result<SegmentResults, RunError>>,
    segments: u64,
    results: WorkloadResults,
    good: Vec<PathBuf>,
    bad: Vec<PathBuf>,
    faults: BTreeMap<usize, FaultRecord>,
    /// Failures of the cluster to recover from a fault.
    findings: Vec<String>,
    /// True if a stop request has ended the run early.
    is_cut_short: bool,
}

/// The check results of one segment.
struct SegmentResults {
    history: PathBuf,
    results: WorkloadResults,
}

/// Runs load and faults against a serving cluster. `stop_requested` ends the fault phase early.
///
/// # Errors
/// The harness itself failed. Misbehavior of the cluster is reported in the summary instead.
pub async fn run(
    context: &FaultContext<'_>,
    plan: &Plan,
    stop_requested: impl Future<Output = ()>,
    report: &(dyn Fn(Progress) + Sync),
) -> Result<Summary, RunError> {
    run_with(None, context, plan, stop_requested, report).await
}

/// Like [`run`], with the security operations and checks of `secured`.
///
/// # Errors
/// As [`run`].
pub async fn run_with(
    secured: Option<&Secured<'_>>,
    context: &FaultContext<'_>,
    plan: &Plan,
    stop_requested: impl Future<Output = ()>,
    report: &(dyn Fn(Progress) + Sync),
) -> Result<Summary, RunError> {
    let began = Instant::now();
    let journal = Journal::new(began, report);
    let members: Vec<_> = context
        .lab
        .members()
        .map(|member| (member, context.lab.address(member).grpc.to_string()))
        .collect();
    let timeline = Arc::new(Timeline::new(began));
    let run = Run {
        context,
        plan,
        secured,
        journal: &journal,
        report,
        began,
        members: members.clone(),
        timeline: Arc::clone(&timeline),
        ledger: Arc::default(),
        replies: Arc::default(),
        compactions: Arc::default(),
        checks: JoinSet::new(),
        segments: 0,
        results: WorkloadResults::new(),
        good: Vec::new(),
        bad: Vec::new(),
        faults: BTreeMap::new(),
        findings: Vec::new(),
        is_cut_short: false,
    };
    tokio::select! {
        summary = run.execute(stop_requested) => summary,
        never = probe::watch(context.lab, &members, &timeline) => never,
        never = penalties::keep_clearing(context.lab), if !plan.kinds.is_empty() => never,
    }
}

impl Run<'_> {
    async fn execute(
        mut self,
        stop_requested: impl Future<Output = ()>,
    ) -> Result<Summary, RunError> {
        let mut segment = self.next_segment()?;
        self.under_faults(&mut segment, stop_requested).await?;
        let faults_until = self.began.elapsed();

        self.report_stage("faults healed; waiting for the cluster to become healthy");
        let mut final_checks = vec![self.check_findings(), self.check_healthy().await];
        final_checks.push(self.check_new_writes().await);
        self.report_stage("reading everything back");
        final_checks.push(self.read_back(segment).await?);
        self.report_stage("checking the history");
        while let Some(checked) = self.checks.join_next().await {
            self.record_results(checked)?;
        }
        if let Some(secured) = self.secured {
            self.report_stage("checking the access rules");
            let [_, writes] = self.timeline.snapshot().totals();
            let checks = secured.final_checks(self.plan, self.journal, &writes, self.is_cut_short);
            final_checks.extend(Box::pin(checks).await);
        }
        final_checks.extend(self.check_replies());
        final_checks.push(self.check_exits());
        let mut faults: Vec<FaultRecord> = self.faults.into_values().collect();
        faults.extend(self.journal.records());
        faults.sort_by_key(|fault| fault.from);
        Ok(Summary {
            seed: self.plan.seed,
            length: self.began.elapsed(),
            faults_until,
            is_cut_short: self.is_cut_short,
            members: self.members.iter().map(|(member, _)| *member).collect(),
            record: self.timeline.snapshot(),
            faults,
            standings: self.results,
            endings: final_checks,
            chapters: self.segments,
            bad_histories: self.bad,
        })
    }

    fn report_stage(&self, stage: &str) {
        (self.report)(Progress::Part(stage.to_owned()));
    }

    /// Runs load and faults until the schedule ends or a stop is requested.
    async fn under_faults(
        &mut self,
        segment: &mut Segment,
        stop_requested: impl Future<Output = ()>,
    ) -> Result<(), RunError> {
        let topology = self.topology();
        let planned = nemesis::plan(
            self.plan.seed,
            &self.plan.kinds,
            &topology,
            self.plan.length,
        );
        let (sender, mut events) = mpsc::unbounded_channel();
        let (context, plan) = (self.context, self.plan);
        let (secured, journal) = (self.secured, self.journal);
        let (stop_sender, stopping) = watch::channel(false);
        let stop = || {
            let mut stopping = stopping.clone();
            async move { drop(stopping.wait_for(|stopping| *stopping).await) }
        };
        let faults = async {
            // The receiver is dropped only when the run ends.
            let report = |event| drop(sender.send(event));
            let all = async {
                // Healing would start a process that a migration has just stopped.
                if !planned.is_empty() {
                    nemesis::execute(&planned, context, stop(), report).await;
                }
            };
            let time = async {
                tokio::select! {
                    () = tokio::time::sleep(plan.length) => {}
                    () = stop() => {}
                }
            };
            let security = async {
                let Some(secured) = secured else { return };
                tokio::select! {
                    () = Box::pin(secured.operate(plan, journal)) => {}
                    () = stop() => {}
                }
            };
            tokio::join!(all, time, security);
        };
        let (mut faults, mut stop_requested) =
            (std::pin::pin!(faults), std::pin::pin!(stop_requested));
        let mut rotation = std::pin::pin!(tokio::time::sleep(SEGMENT_DURATION));
        loop {
            tokio::select! {
                () = &mut faults => break,
                () = &mut stop_requested, if !self.is_cut_short => {
                    self.is_cut_short = true;
                    stop_sender.send_replace(true);
                }
                Some(event) = events.recv() => self.on_fault_event(segment, event),
                Some(checked) = self.checks.join_next(), if !self.checks.is_empty() => {
                    self.record_results(checked)?;
                }
                () = &mut rotation => {
                    let next = self.next_segment()?;
                    let ended = std::mem::replace(segment, next);
                    self.check(ended);
                    rotation.as_mut().reset(tokio::time::Instant::now() + SEGMENT_DURATION);
                }
            }
        }
        while let Ok(event) = events.try_recv() {
            self.on_fault_event(segment, event);
        }
        let now = self.began.elapsed();
        for fault in self.faults.values_mut() {
            fault.to.get_or_insert(now);
        }
        Ok(())
    }

    fn topology(&self) -> Topology {
        let ids = |of: fn(Member) -> Option<u64>| {
            let members = self.members.iter();
            members.filter_map(|(member, _)| of(*member)).collect()
        };
        Topology {
            nodes: ids(|member| match member {
                Member::Node(id) => Some(id),
                Member::Master(_) => None,
            }),
            masters: ids(|member| match member {
                Member::Master(id) => Some(id),
                Member::Node(_) => None,
            }),
            replicas: self.plan.replicas,
        }
    }

    /// Records a fault event in the history and the summary.
    fn on_fault_event(&mut self, segment: &Segment, event: FaultEvent) {
        let now = self.began.elapsed();
        let (kind, text) = (event.kind.to_string(), event.text.clone());
        match &event.phase {
            Phase::Begins => {
                segment.note(&format!("fault {kind} begins: {text}"));
                let fault = FaultRecord {
                    kind,
                    text,
                    from: now,
                    to: None,
                    trouble: None,
                };
                self.faults.insert(event.number, fault);
            }
            Phase::Ends => {
                segment.note(&format!("fault {kind} ends: {text}"));
                if let Some(fault) = self.faults.get_mut(&event.number) {
                    fault.to = Some(now);
                }
            }
            Phase::Finding(what) => {
                segment.note(&format!("finding after {text}: {what}"));
                self.findings.push(format!("{text}: {what}"));
            }
            Phase::LeftOut(why) => {
                segment.note(&format!("fault {kind} was skipped: {why}"));
                let fault = self.faults.entry(event.number).or_insert(FaultRecord {
                    kind,
                    text,
                    from: now,
                    to: None,
                    trouble: None,
                });
                fault.to = Some(now);
                fault.trouble = Some(why.clone());
            }
        }
        (self.report)(Progress::Fault(event));
    }

    /// Starts a segment with new clients and keys, after renaming the previous history file.
    fn next_segment(&mut self) -> Result<Segment, RunError> {
        let history = &self.plan.history;
        if self.segments > 0 {
            let archive_path = archive_path(history, self.segments);
            std::fs::rename(history, &archive_path).map_err(|why| failed(history, why))?;
        }
        self.segments += 1;
        let endpoints = self
            .members
            .iter()
            .filter_map(|(member, addr)| match member {
                Member::Node(_) => Some(addr.clone()),
                Member::Master(_) => None,
            });
        let spec = SegmentSpec {
            number: self.segments,
            workloads: self.plan.workloads.clone(),
            clients: self.plan.clients,
            seed: self.plan.seed,
            endpoints: endpoints.collect(),
            history: history.clone(),
            began: self.began,
        };
        let credentials = self.context.lab.credentials().clone();
        let (replies, timeline) = (Arc::clone(&self.replies), Arc::clone(&self.timeline));
        let compactions = Arc::clone(&self.compactions);
        let segment = Segment::begin_with(credentials, replies, compactions, &spec, timeline)
            .map_err(|why| failed(history, why))?;
        segment.note(&format!(
            "seed {}, segment {}; {} processes and their clients",
            self.plan.seed,
            self.segments,
            self.members.len()
        ));
        Ok(segment)
    }

    /// Ends a segment and checks it in the background, while the next one runs.
    fn check(&mut self, segment: Segment) {
        let history = archive_path(&self.plan.history, self.segments - 1);
        let workloads = self.plan.workloads.clone();
        let ledger = Arc::clone(&self.ledger);
        self.checks.spawn(async move {
            segment
                .end(&ledger)
                .await
                .map_err(|why| failed(&history, why))?;
            check_history(history, workloads).await
        });
    }

    /// Accumulates a segment's results, and deletes old histories that passed.
    fn record_results(
        &mut self,
        checked: Result<Result<SegmentResults, RunError>, tokio::task::JoinError>,
    ) -> Result<(), RunError> {
        let checked =
            checked.map_err(|why| failed(&self.plan.history, io::Error::other(why)))??;
        let is_good = checked
            .results
            .values()
            .all(|result| result.verdict == Verdict::Linearizable);
        for (workload, result) in checked.results {
            match self.results.get_mut(&workload) {
                Some(sum) => sum.merge(result),
                None => drop(self.results.insert(workload, result)),
            }
        }
        if !is_good {
            self.bad.push(checked.history);
            return Ok(());
        }
        if checked.history != self.plan.history {
            self.good.push(checked.history);
        }
        if self.good.len() > PASSED_HISTORIES_KEPT {
            let oldest = self.good.remove(0);
            std::fs::remove_file(&oldest).map_err(|why| failed(&oldest, why))?;
        }
        Ok(())
    }
}

async fn check_history(
    history: PathBuf,
    workloads: Vec<Workload>,
) -> Result<SegmentResults, RunError> {
    let path = history.clone();
    let judged =
        tokio::task::spawn_blocking(move || verify::check_history(&path, &workloads)).await;
    match judged.map_err(io::Error::other).flatten() {
        Ok(results) => Ok(SegmentResults { history, results }),
        Err(why) => Err(failed(&history, why)),
    }
}

/// Returns the path of a finished segment's history.
fn archive_path(history: &Path, segment: u64) -> PathBuf {
    let mut name = history.as_os_str().to_owned();
    name.push(format!(".{segment}"));
    name.into()
}

fn failed(path: &Path, why: io::Error) -> RunError {
    let path = path.to_owned();
    RunError::History { path, why }
}

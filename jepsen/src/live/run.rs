//! One run: load, faults beside it, then everything is healed, and what was promised is looked for.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads the clock, waits, starts checks beside the load"
)]

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Client, Options, ScanRange};
use catena_proto::ids::Seq;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::load::Workload;
use super::load::ledger::Ledger;
use super::load::segment::{Segment, SegmentSpec};
use super::nemesis::{self, FaultContext, FaultEvent, Kind, Phase, Topology};
use super::probe;
use super::summary::{FaultRecord, FinalCheck, Summary};
use super::testbed::{Member, TestbedError, UnexpectedExit};
use super::timeline::Timeline;
use super::verify::{self, WorkloadResults};
use crate::check::report::Verdict;

#[doc(hidden)]
pub use crate::compat::harness::run::*;

/// How long a chapter lasts. Its history is some ten megabytes, and takes a second or two to check.
const CHAPTER: Duration = Duration::from_secs(180);
/// Histories of good chapters that are kept beside the newest one; bad ones are all kept.
const GOOD_KEPT: usize = 2;
/// How long the cluster may take to be whole once everything is healed: a node that was excluded
/// again and again is let in only after a pause of up to 160 s.
const WHOLE_WITHIN: Duration = Duration::from_secs(300);
/// How long the last reads of a chapter may take once everything is healed.
const READ_WITHIN: Duration = Duration::from_secs(120);
/// The same for either, once somebody has asked to stop.
const HURRIED: Duration = Duration::from_secs(15);
/// Pause between two looks at a cluster that is not whole yet.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Exit status of a node whose disk failed.
const DISK_FAILED: i32 = 4;

/// What shall be done.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How long there are faults.
    pub length: Duration,
    /// Decides the faults, and what clients ask for.
    pub seed: u64,
    /// Faults to choose from.
    pub kinds: Vec<Kind>,
    /// What clients do.
    pub workloads: Vec<Workload>,
    /// Clients for each workload.
    pub clients: u64,
    /// Members that each chain has when it is whole.
    pub replicas: usize,
    /// Where the history goes.
    pub history: PathBuf,
}

/// Why a run came to no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The history could not be written or read.
    #[error("the history {}: {why}", path.display())]
    History {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: io::Error,
    },
    /// The lab did not do what it was told.
    #[error(transparent)]
    Lab(#[from] TestbedError),
}

/// Something that a user who waits may want to know.
#[derive(Clone, Debug)]
pub enum Progress {
    /// A fault began or ended.
    Fault(FaultEvent),
    /// The run has come to this part.
    Part(String),
}

struct Run<'a> {
    tools: &'a FaultContext<'a>,
    plan: &'a Plan,
    tell: &'a (dyn Fn(Progress) + Sync),
    began: Instant,
    members: Vec<(Member, String)>,
    timeline: Arc<Timeline>,
    ledger: Arc<Mutex<Ledger>>,
    /// Checks of chapters that have ended.
    checks: JoinSet<Result<Checked, RunError>>,
    chapters: u64,
    standings: WorkloadResults,
    good: Vec<PathBuf>,
    bad: Vec<PathBuf>,
    faults: BTreeMap<usize, FaultRecord>,
    /// What the cluster did not do that it must after a fault.
    findings: Vec<String>,
    /// Whether somebody asked to stop.
    is_cut_short: bool,
}

/// A chapter's verdicts.
struct Checked {
    history: PathBuf,
    standings: WorkloadResults,
}

/// Runs a cluster that serves through load and faults; `stop_requested` ends that part early.
///
/// # Errors
/// The harness itself failed. Whatever the cluster does wrong is part of the summary.
pub async fn run(
    tools: &FaultContext<'_>,
    plan: &Plan,
    stop_requested: impl Future<Output = ()>,
    tell: &(dyn Fn(Progress) + Sync),
) -> Result<Summary, RunError> {
    let began = Instant::now();
    let members: Vec<_> = tools
        .lab
        .members()
        .map(|member| (member, tools.lab.address(member).grpc.to_string()))
        .collect();
    let timeline = Arc::new(Timeline::new(began));
    let run = Run {
        tools,
        plan,
        tell,
        began,
        members: members.clone(),
        timeline: Arc::clone(&timeline),
        ledger: Arc::default(),
        checks: JoinSet::new(),
        chapters: 0,
        standings: WorkloadResults::new(),
        good: Vec::new(),
        bad: Vec::new(),
        faults: BTreeMap::new(),
        findings: Vec::new(),
        is_cut_short: false,
    };
    tokio::select! {
        summary = run.through(stop_requested) => summary,
        never = probe::watch(&members, &timeline) => never,
    }
}

impl Run<'_> {
    async fn through(
        mut self,
        stop_requested: impl Future<Output = ()>,
    ) -> Result<Summary, RunError> {
        let mut chapter = self.next_chapter()?;
        self.under_faults(&mut chapter, stop_requested).await?;
        let faults_until = self.began.elapsed();

        self.part("healed; waiting until the cluster is whole");
        let mut endings = vec![self.after_faults(), self.until_whole().await];
        endings.push(self.new_writes().await);
        self.part("reading everything back");
        endings.push(self.read_back(chapter).await?);
        self.part("checking the history");
        while let Some(checked) = self.checks.join_next().await {
            self.file(checked)?;
        }
        endings.push(self.unexpected_exits());
        Ok(Summary {
            seed: self.plan.seed,
            length: self.began.elapsed(),
            faults_until,
            is_cut_short: self.is_cut_short,
            members: self.members.iter().map(|(member, _)| *member).collect(),
            record: self.timeline.snapshot(),
            faults: self.faults.into_values().collect(),
            standings: self.standings,
            endings,
            chapters: self.chapters,
            bad_histories: self.bad,
        })
    }

    fn part(&self, words: &str) {
        (self.tell)(Progress::Part(words.to_owned()));
    }

    /// Load and faults, until the plan is done or somebody asks to stop.
    async fn under_faults(
        &mut self,
        chapter: &mut Segment,
        stop_requested: impl Future<Output = ()>,
    ) -> Result<(), RunError> {
        let shape = self.shape();
        let planned = nemesis::plan(self.plan.seed, &self.plan.kinds, &shape, self.plan.length);
        let (tell, mut told) = mpsc::unbounded_channel();
        let tools = self.tools;
        let length = self.plan.length;
        let (hurry, hurried) = watch::channel(false);
        let stop = || {
            let mut hurried = hurried.clone();
            async move { drop(hurried.wait_for(|hurried| *hurried).await) }
        };
        let faults = async {
            // Whoever listens has ended with the run.
            let tell = |news| drop(tell.send(news));
            let all = nemesis::execute(&planned, tools, stop(), tell);
            let time = async {
                tokio::select! {
                    () = tokio::time::sleep(length) => {}
                    () = stop() => {}
                }
            };
            tokio::join!(all, time);
        };
        let (mut faults, mut stop_requested) =
            (std::pin::pin!(faults), std::pin::pin!(stop_requested));
        let mut turn = std::pin::pin!(tokio::time::sleep(CHAPTER));
        loop {
            tokio::select! {
                () = &mut faults => break,
                () = &mut stop_requested, if !self.is_cut_short => {
                    self.is_cut_short = true;
                    hurry.send_replace(true);
                }
                Some(news) = told.recv() => self.hear(chapter, news),
                Some(checked) = self.checks.join_next(), if !self.checks.is_empty() => {
                    self.file(checked)?;
                }
                () = &mut turn => {
                    let next = self.next_chapter()?;
                    let ended = std::mem::replace(chapter, next);
                    self.check(ended);
                    turn.as_mut().reset(tokio::time::Instant::now() + CHAPTER);
                }
            }
        }
        while let Ok(news) = told.try_recv() {
            self.hear(chapter, news);
        }
        let now = self.began.elapsed();
        for fault in self.faults.values_mut() {
            fault.to.get_or_insert(now);
        }
        Ok(())
    }

    /// How long to wait for something after the healing: whoever asked to stop wants an end soon.
    fn patience(&self, usual: Duration) -> Duration {
        if self.is_cut_short {
            usual.min(HURRIED)
        } else {
            usual
        }
    }

    fn shape(&self) -> Topology {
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

    /// Takes note of a fault.
    fn hear(&mut self, chapter: &Segment, told: FaultEvent) {
        let now = self.began.elapsed();
        let (kind, text) = (told.kind.to_string(), told.text.clone());
        match &told.phase {
            Phase::Begins => {
                chapter.note(&format!("fault {kind} begins: {text}"));
                let fault = FaultRecord {
                    kind,
                    text,
                    from: now,
                    to: None,
                    trouble: None,
                };
                self.faults.insert(told.number, fault);
            }
            Phase::Ends => {
                chapter.note(&format!("fault {kind} ends: {text}"));
                if let Some(fault) = self.faults.get_mut(&told.number) {
                    fault.to = Some(now);
                }
            }
            Phase::Finding(what) => {
                chapter.note(&format!("finding after {text}: {what}"));
                self.findings.push(format!("{text}: {what}"));
            }
            Phase::LeftOut(why) => {
                chapter.note(&format!("fault {kind} was left out: {why}"));
                let fault = self.faults.entry(told.number).or_insert(FaultRecord {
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
        (self.tell)(Progress::Fault(told));
    }

    /// Starts new clients on new keys; the history before is put aside.
    fn next_chapter(&mut self) -> Result<Segment, RunError> {
        let history = &self.plan.history;
        if self.chapters > 0 {
            let aside = aside(history, self.chapters);
            std::fs::rename(history, &aside).map_err(|why| failed(history, why))?;
        }
        self.chapters += 1;
        let endpoints = self
            .members
            .iter()
            .filter_map(|(member, addr)| match member {
                Member::Node(_) => Some(addr.clone()),
                Member::Master(_) => None,
            });
        let contents = SegmentSpec {
            number: self.chapters,
            workloads: self.plan.workloads.clone(),
            clients: self.plan.clients,
            seed: self.plan.seed,
            endpoints: endpoints.collect(),
            history: history.clone(),
            began: self.began,
        };
        let chapter = Segment::begin(&contents, Arc::clone(&self.timeline))
            .map_err(|why| failed(history, why))?;
        chapter.note(&format!(
            "seed {}, chapter {}; {} and their clients",
            self.plan.seed,
            self.chapters,
            self.members.len()
        ));
        Ok(chapter)
    }

    /// Ends a chapter and checks it, beside the one that has begun.
    fn check(&mut self, chapter: Segment) {
        let history = aside(&self.plan.history, self.chapters - 1);
        let workloads = self.plan.workloads.clone();
        let ledger = Arc::clone(&self.ledger);
        self.checks.spawn(async move {
            chapter
                .end(&ledger)
                .await
                .map_err(|why| failed(&history, why))?;
            judge(history, workloads).await
        });
    }

    /// Adds up a chapter's verdicts, and throws away the history of one that is good and old.
    fn file(
        &mut self,
        checked: Result<Result<Checked, RunError>, tokio::task::JoinError>,
    ) -> Result<(), RunError> {
        let checked =
            checked.map_err(|why| failed(&self.plan.history, io::Error::other(why)))??;
        let is_good = checked
            .standings
            .values()
            .all(|standing| standing.verdict == Verdict::Linearizable);
        for (workload, standing) in checked.standings {
            match self.standings.get_mut(&workload) {
                Some(sum) => sum.merge(standing),
                None => drop(self.standings.insert(workload, standing)),
            }
        }
        if !is_good {
            self.bad.push(checked.history);
            return Ok(());
        }
        if checked.history != self.plan.history {
            self.good.push(checked.history);
        }
        if self.good.len() > GOOD_KEPT {
            let oldest = self.good.remove(0);
            std::fs::remove_file(&oldest).map_err(|why| failed(&oldest, why))?;
        }
        Ok(())
    }

    fn after_faults(&self) -> FinalCheck {
        FinalCheck {
            promise: "the cluster got over each fault",
            is_kept: self.findings.is_empty(),
            detail: match self.findings.as_slice() {
                [] => "as it must".into(),
                findings => findings.join("\n"),
            },
        }
    }

    async fn until_whole(&self) -> FinalCheck {
        let healed = Instant::now();
        let mut obstacle = None;
        while healed.elapsed() < self.patience(WHOLE_WITHIN) {
            let look = probe::look(&self.members).await;
            obstacle = look.obstacle(&self.members, self.plan.replicas);
            if obstacle.is_none() {
                break;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let after = healed.elapsed().as_secs_f64();
        FinalCheck {
            promise: "every chain is whole and serves",
            is_kept: obstacle.is_none(),
            detail: match obstacle {
                None => format!("{after:.1} s after everything was healed"),
                Some(obstacle) => format!("{after:.0} s after everything was healed: {obstacle}"),
            },
        }
    }

    /// A new client writes and reads, once for each workload's range.
    async fn new_writes(&self) -> FinalCheck {
        let written = async {
            let client = self.client().await?;
            for workload in &self.plan.workloads {
                let key = format!("{workload}/after");
                let written = client.put(key.clone(), "healed").await?;
                let read = client.get(key.clone()).await?;
                if read.is_none_or(|read| read.version != written.version) {
                    return Ok(Some(format!(
                        "{key} was written, and reads as something else"
                    )));
                }
            }
            Ok::<_, catena_client::Error>(None)
        };
        let wrong = written.await.unwrap_or_else(|why| Some(why.to_string()));
        FinalCheck {
            promise: "a new client's writes are served",
            is_kept: wrong.is_none(),
            detail: wrong.unwrap_or_else(|| "written and read back".into()),
        }
    }

    /// Ends the last chapter, then looks for everything that any chapter left behind.
    async fn read_back(&mut self, chapter: Segment) -> Result<FinalCheck, RunError> {
        let promise = "every acknowledged write is there";
        let lost = |detail| FinalCheck {
            promise,
            is_kept: false,
            detail,
        };
        let history = self.plan.history.clone();
        let ended = chapter.end(&self.ledger);
        let within = self.patience(READ_WITHIN);
        let Ok(ended) = tokio::time::timeout(within, ended).await else {
            let within = within.as_secs();
            return Ok(lost(format!(
                "not everything could be read within {within} s"
            )));
        };
        ended.map_err(|why| failed(&history, why))?;
        self.checks
            .spawn(judge(history, self.plan.workloads.clone()));
        // Chapters before it may still be reading: the ledger has to be whole.
        let mut waiting = std::mem::take(&mut self.checks);
        while let Some(checked) = waiting.join_next().await {
            self.file(checked)?;
        }
        let found = match self.read_all().await {
            Ok(found) => found,
            Err(why) => return Ok(lost(format!("the last scan failed: {why}"))),
        };
        let ledger = self.ledger.lock();
        let violations = ledger.violations(&found);
        let mut detail = format!("{} keys read back, and scanned", ledger.keys());
        if ledger.evicted() > 0 {
            detail += &format!("; {} older ones were read back only", ledger.evicted());
        }
        if let Some(first) = violations.first() {
            detail = format!(
                "{} of {} keys changed: {first}",
                violations.len(),
                ledger.keys()
            );
        }
        Ok(FinalCheck {
            promise,
            is_kept: violations.is_empty(),
            detail,
        })
    }

    async fn read_all(&self) -> Result<BTreeMap<Bytes, Seq>, catena_client::Error> {
        let client = self.client().await?;
        let mut found = BTreeMap::new();
        let mut scan = client.scan(ScanRange::all());
        while let Some(page) = scan.next_page().await? {
            // Rows share their page's memory, which would be kept with a key.
            let own = |key: Bytes| Bytes::copy_from_slice(&key);
            found.extend(page.into_iter().map(|row| (own(row.key), row.version)));
        }
        Ok(found)
    }

    async fn client(&self) -> Result<Client, catena_client::Error> {
        let endpoints = self
            .members
            .iter()
            .filter_map(|(member, addr)| match member {
                Member::Node(_) => Some(addr.clone()),
                Member::Master(_) => None,
            });
        Client::connect(endpoints.collect::<Vec<_>>(), Options::default()).await
    }

    /// No process may end by itself, but for one: a node whose disk failed has to.
    fn unexpected_exits(&self) -> FinalCheck {
        let unexpected_exits = self.tools.lab.unexpected_exits();
        let has_disk_faults = self
            .plan
            .kinds
            .iter()
            .any(|kind| kind.name().starts_with("disk-"));
        let is_right = |death: &&UnexpectedExit| {
            let is_node = matches!(death.member, Member::Node(_));
            has_disk_faults && is_node && death.status.code() == Some(DISK_FAILED)
        };
        let (right, wrong): (Vec<&UnexpectedExit>, Vec<&UnexpectedExit>) =
            unexpected_exits.iter().partition(is_right);
        let words = |death: &&UnexpectedExit| {
            let UnexpectedExit {
                member,
                status,
                last_words,
                ..
            } = death;
            format!("{member} ended: {status}\n{last_words}")
        };
        FinalCheck {
            promise: "no process ended that should not",
            is_kept: wrong.is_empty(),
            detail: match (wrong.as_slice(), right.len()) {
                ([], 0) => "none did".into(),
                ([], failed) => format!("{failed} did because their disks failed, as they must"),
                (wrong, _) => wrong.iter().map(words).collect::<Vec<_>>().join("\n"),
            },
        }
    }
}

async fn judge(history: PathBuf, workloads: Vec<Workload>) -> Result<Checked, RunError> {
    let path = history.clone();
    let judged =
        tokio::task::spawn_blocking(move || verify::check_history(&path, &workloads)).await;
    match judged.map_err(io::Error::other).flatten() {
        Ok(standings) => Ok(Checked { history, standings }),
        Err(why) => Err(failed(&history, why)),
    }
}

/// Where the history of a chapter goes that is not the newest any more.
fn aside(history: &Path, chapter: u64) -> PathBuf {
    let mut name = history.as_os_str().to_owned();
    name.push(format!(".{chapter}"));
    name.into()
}

fn failed(path: &Path, why: io::Error) -> RunError {
    let path = path.to_owned();
    RunError::History { path, why }
}

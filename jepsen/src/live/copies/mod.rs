//! The `copies` workload: exports, snapshot scans, restores and standbys during a run. Each one may
//! fail, but one that succeeds must be a state that the recorded writes allow.
//!
//! | module | job |
//! |---|---|
//! | `history` | the writes, and the states that they allow (pure) |
//! | `writer` | performs and records the writes |
//! | `methods` | the ways to copy them |
//! | `standby` | the way through a standby |
//! | `witness` | the changes of all workloads' keys, which a standby must match (pure) |
//! | `program` | runs the program under test |
//! | `faults` | drains, splits, merges, refused connections and faults of the backup store |
//! | `results` | the checks of the summary (pure) |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads the clocks, and pauses between copies"
)]

mod bank;
mod faults;
mod history;
mod methods;
mod program;
mod results;
mod standby;
mod witness;
mod writer;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use catena_client::Client;
use catena_proto::rng::{Rng, mix};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::history::{History, LANES, Span};
use self::methods::Method;
use self::program::{NoCopy, Program};
use self::results::{Disturbances, Results};
use self::witness::Witness;
use super::disks::FaultyDisk;
use super::nemesis::{FaultContext, Kind, Phase};
use super::run::{self, Plan, Progress, RunError};
use super::summary::Summary;
use super::testbed::{Member, Testbed};
use crate::check::snapshots::is_balanced;

/// The nodes' backup schedule. Restores meet new copies and expiry within minutes.
const SCHEDULE: &str = "--backup-interval 2s --backup-full-interval 60s --backup-retention 6m";
/// The age of the oldest time to restore. It is beyond the retention, which a restore must notice.
const RESTORE_AGE_MS_MAX: u64 = 7 * 60_000;
/// Half of the restores ask for a time within this age, which may not be uploaded yet.
const RECENT_MS: u64 = 10_000;
/// The longest pause between two copies of one method.
const PAUSE_MS_MAX: u64 = 2_000;
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// Time that the nodes have to fill a gap, or to bring the backup up to date after the faults.
const CATCH_UP_MS: u64 = 120_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The backup store, the recorded writes and the results of one run.
#[derive(Debug)]
pub struct Copies<'a> {
    testbed: &'a Testbed,
    program: Program,
    dir: PathBuf,
    store: String,
    /// The file system of the store, if this machine can mount one.
    disk: Option<FaultyDisk>,
    history: Mutex<History>,
    witness: Mutex<Witness>,
    disturbances: Mutex<Disturbances>,
    results: Mutex<Results>,
}

/// The fault phase of a run.
struct Session<'a> {
    plan: &'a Plan,
    /// Becomes true when the user stops the run.
    is_stopped: watch::Sender<bool>,
    /// True during the last copies, after the faults.
    is_ending: AtomicBool,
    report: &'a (dyn Fn(Progress) + Sync),
    began: Instant,
    began_ms: u64,
}

impl Session<'_> {
    fn until(&self) -> Instant {
        self.began + self.plan.length
    }

    /// Waits. Returns false if the phase ends first.
    async fn pause(&self, length: Duration) -> bool {
        let mut is_stopped = self.is_stopped.subscribe();
        tokio::select! {
            biased;
            _ = is_stopped.wait_for(|is_stopped| *is_stopped) => false,
            () = tokio::time::sleep_until(self.until()) => false,
            () = sleep(length) => true,
        }
    }

    fn rng(&self, stream: u64) -> Rng {
        Rng::new(mix(self.plan.seed) ^ mix(stream))
    }
}

impl<'a> Copies<'a> {
    /// The key at which the workload needs a shard boundary.
    pub const SPLIT_KEY: &'static str = "copies/08/";

    /// Creates a backup store in the new directory `dir`. `program` is the `catena` executable that
    /// exports and restores.
    ///
    /// # Errors
    /// The directory cannot be created or mounted.
    pub fn new(
        testbed: &'a Testbed,
        program: PathBuf,
        dir: PathBuf,
        seed: u64,
    ) -> std::io::Result<Self> {
        let store = dir.join("store");
        std::fs::create_dir_all(&store)?;
        let mount = |()| FaultyDisk::mount(&store, seed);
        Ok(Self {
            testbed,
            program: Program(program),
            disk: FaultyDisk::available().ok().map(mount).transpose()?,
            store: store.display().to_string(),
            dir,
            history: Mutex::default(),
            witness: Mutex::default(),
            disturbances: Mutex::default(),
            results: Mutex::default(),
        })
    }

    /// Returns the flags to add to the command line of each node.
    #[must_use]
    pub fn node_flags(&self) -> Vec<String> {
        let flags = ["--backup-store", &self.store].into_iter();
        flags.chain(SCHEDULE.split(' ')).map(String::from).collect()
    }

    /// Like [`run::run`], with this workload beside the plan's.
    ///
    /// # Errors
    /// As [`run::run`].
    pub async fn run(
        &self,
        context: &FaultContext<'_>,
        plan: &Plan,
        report: &(dyn Fn(Progress) + Sync),
    ) -> Result<Summary, RunError> {
        let session = Session {
            plan,
            is_stopped: watch::Sender::new(false),
            is_ending: AtomicBool::new(false),
            report,
            began: Instant::now(),
            began_ms: now_ms(),
        };
        let observe = |progress| {
            self.observe(&progress);
            report(progress);
        };
        let checked = async {
            let stop = async {
                self.testbed.sandbox().stop_requested().await;
                session.is_stopped.send_replace(true);
            };
            let others = Box::pin(run::run(context, plan, stop, &observe));
            let copies = join_all(Method::ALL.map(|method| self.copy_often(method, &session)));
            let faults = Box::pin(self.inject_faults(&session));
            let (summary, ..) = tokio::join!(others, copies, faults, self.list_often(&session));
            let summary = summary?;
            if !summary.is_cut_short {
                report(Progress::Part("copying the healed cluster".into()));
                Box::pin(self.finish(&session)).await;
            }
            Ok::<_, RunError>(summary)
        };
        let mut summary = tokio::select! {
            summary = checked => summary?,
            never = self.write() => never,
        };
        let mut results = self.results.lock();
        summary
            .endings
            .extend(results.checks(self.history.lock().writes()));
        summary.faults.append(&mut results.faults);
        summary.faults.sort_by_key(|fault| fault.from);
        Ok(summary)
    }

    fn observe(&self, progress: &Progress) {
        let Progress::Fault(fault) = progress else {
            return;
        };
        let mut disturbances = self.disturbances.lock();
        match fault.phase {
            // The scheduled splits are outside of this workload's keys.
            Phase::Begins if fault.kind != Kind::Split => {
                disturbances.begin(fault.number, fault.kind, now_ms());
            }
            Phase::Ends => disturbances.end(fault.number, now_ms()),
            _ => {}
        }
    }

    async fn write<Never>(&self) -> Never {
        let client = loop {
            match Client::builder(self.endpoints().split(',')).connect().await {
                Ok(client) => break client,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        };
        let lanes = join_all((0..LANES).map(async |lane| {
            let lost = self.write_lane(&client, lane).await;
            self.results.lock().findings.add(lost);
        }));
        let witness = Box::pin(self.witness_forever(&client));
        tokio::join!(lanes, Box::pin(bank::transfer_forever(&client)), witness);
        std::future::pending().await
    }

    async fn copy_often(&self, method: Method, session: &Session<'_>) {
        let mut rng = session.rng(100 + method as u64);
        while session
            .pause(Duration::from_millis(rng.below(PAUSE_MS_MAX)))
            .await
        {
            let age_ms_max = if rng.one_in(2) {
                RECENT_MS
            } else {
                RESTORE_AGE_MS_MAX
            };
            let age_ms_max = age_ms_max.min(now_ms().saturating_sub(session.began_ms));
            let to_ms = now_ms() - rng.below(age_ms_max + 1);
            // A failure is logged and counted, and allowed.
            let _ = Box::pin(self.attempt(method, to_ms, session, &mut rng)).await;
        }
    }

    /// Makes a copy, checks it and records the result. Returns the error that a failure reported.
    async fn attempt(
        &self,
        method: Method,
        mut to_ms: u64,
        session: &Session<'_>,
        rng: &mut Rng,
    ) -> Result<(), String> {
        let began_ms = now_ms();
        let copy = self.copy(method, &mut to_ms, session, rng).await;
        let span = if method.is_restore() {
            Span::new(to_ms, to_ms)
        } else {
            Span::new(began_ms, now_ms())
        };
        let is_near = |kinds: &[Kind]| self.disturbances.lock().any_near(kinds, span);
        let mut results = self.results.lock();
        let attempts = results.attempts.entry(method).or_default();
        let checked = match copy {
            Ok(mut rows) => {
                // A restore reads its time on the nodes' clocks.
                let is_untimed = method.is_restore() && is_near(&[Kind::Clock]);
                // Its shards are not those of the target. Around a split or a merge, the snapshots
                // of both halves may have one id.
                if method.is_restore() || is_near(&[Kind::Split]) || is_near(&Kind::MERGES) {
                    rows.iter_mut().for_each(|row| row.snapshot = None);
                }
                attempts.succeeded += 1;
                attempts.untimed += u64::from(is_untimed);
                let span = if is_untimed { Span::ALWAYS } else { span };
                let accounts = bank::take_accounts(&mut rows);
                let checked = self.history.lock().check(&rows, span);
                // Only a restore is consistent across shards.
                if method.is_restore() {
                    checked.and_then(|()| is_balanced(&accounts))
                } else {
                    checked
                }
            }
            Err(NoCopy::Broken(why)) => Err(why),
            Err(NoCopy::Failed(why)) => {
                attempts.failed += 1;
                let age_s = began_ms.saturating_sub(to_ms) as f64 / 1000.0;
                let time = method
                    .is_restore()
                    .then(|| format!(" as of {age_s:.1} s ago"));
                let (name, time) = (method.name(), time.unwrap_or_default());
                let reason = Vec::from_iter(why.lines().map(str::trim)).join("; ");
                (session.report)(Progress::Part(format!("  {name}{time} failed: {reason}")));
                return Err(why);
            }
        };
        if let Err(why) = checked {
            let after_s = span.from_ms.saturating_sub(session.began_ms) / 1000;
            let violation = format!("at {} ({after_s} s): {why}", span.from_ms);
            let promise = method.promise();
            (session.report)(Progress::Part(format!(
                "  FINDING in \"{promise}\" {violation}"
            )));
            attempts.violations.add(violation);
        }
        Ok(())
    }

    /// Looks for gaps before they expire.
    async fn list_often(&self, session: &Session<'_>) {
        while session.pause(LIST_INTERVAL).await {
            if let Ok(spans) = self.list().await {
                let (before_ms, faults) = (now_ms() - CATCH_UP_MS, self.disturbances.lock());
                self.results.lock().judge_gaps(&spans, before_ms, &faults);
            }
        }
    }

    /// Checks that the backup catches up, and that every method works without faults.
    async fn finish(&self, session: &Session<'_>) {
        let healed_ms = now_ms();
        let spans = loop {
            let spans = self.list().await.map_err(NoCopy::into_text);
            let has_healed = |span: &Span| (span.from_ms..=span.to_ms).contains(&healed_ms);
            match spans {
                Ok(spans) if spans.iter().any(has_healed) => break spans,
                _ if now_ms() < healed_ms + CATCH_UP_MS => sleep(POLL_INTERVAL).await,
                spans => {
                    let why = format!("the backup does not reach {healed_ms}: {spans:?}");
                    self.results.lock().gaps.add(why);
                    break Vec::new();
                }
            }
        };
        let faults = self.disturbances.lock().clone();
        self.results.lock().judge_gaps(&spans, u64::MAX, &faults);
        let mut rng = session.rng(200);
        session.is_ending.store(true, Ordering::Relaxed);
        for method in Method::ALL {
            if let Err(why) = Box::pin(self.attempt(method, healed_ms, session, &mut rng)).await {
                let mut results = self.results.lock();
                let attempts = results.attempts.entry(method).or_default();
                attempts
                    .violations
                    .add(format!("failed without faults: {why}"));
            }
        }
    }

    fn nodes(&self) -> impl Iterator<Item = Member> + '_ {
        let members = self.testbed.members();
        members.filter(|member| matches!(member, Member::Node(_)))
    }

    fn endpoints(&self) -> String {
        let addresses = self
            .nodes()
            .map(|node| self.testbed.address(node).grpc.to_string());
        addresses.collect::<Vec<_>>().join(",")
    }
}

/// Returns the Unix time. The nodes share this clock, unless a fault has changed theirs.
fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

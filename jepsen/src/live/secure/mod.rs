//! Runs with TLS and authorization (`catena jepsen live --secure`).
//!
//! Each workload is a user with a token and rights on its own prefix only. The harness operates the
//! cluster with an admin certificate. The operations here run beside the scheduled faults, and wait
//! for processes that a fault has hit, as an operator would.
//!
//! | module | job |
//! |---|---|
//! | `pki` | CAs, certificates and their files |
//! | `users` | changes of the access table, and the workloads' users |
//! | `rotation` | reissues certificates and replaces the CA |
//! | `revocation` | revokes tokens, and checks that nodes refuse them |
//! | `migration` | takes a plaintext cluster to enforced authorization |
//! | `checks` | the final checks |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: polls the cluster and measures durations"
)]

mod checks;
mod migration;
mod pki;
mod revocation;
mod rotation;
mod users;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use catena_proto::access::{Name, Token};
use catena_proto::ids::ClusterId;
use catena_proto::wire::SecurityStatusResponse;
use catena_security::{AuthMode, TlsMode};
use parking_lot::Mutex;

use self::pki::{Ca, Files};
use self::revocation::Revocations;
use super::load::Workload;
use super::run::{Plan, Progress};
use super::summary::FaultRecord;
use super::testbed::{Member, Testbed};

/// Time that one step may take. It outlasts the longest fault and the recovery from it.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of one request to a process.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause between two rotations, and between two revocations.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

catena_proto::named! {
    /// The kind of a secured run.
    pub enum Mode {
        /// The cluster enforces authorization from the start. Certificates, CAs and tokens are
        /// replaced throughout the run.
        Rotate = "rotate",
        /// The cluster starts in plaintext and is secured by rolling restarts.
        Migrate = "migrate",
    }
}

/// A failure to set up the certificates or users of a run.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(String);

/// The certificates, users and security operations of one run.
#[derive(Debug)]
pub struct Secured<'a> {
    mode: Mode,
    testbed: &'a Testbed,
    cluster: ClusterId,
    files: Files,
    /// The CA that issues certificates.
    ca: Mutex<Arc<Ca>>,
    /// The CAs that the harness's clients trust, in PEM.
    bundle: Mutex<String>,
    /// The token of each workload's user.
    tokens: BTreeMap<&'static str, Token>,
    revocations: Mutex<Revocations>,
}

/// The security operations of a run, as they complete.
pub(super) struct Journal<'a> {
    began: Instant,
    report: &'a (dyn Fn(Progress) + Sync),
    records: Mutex<Vec<FaultRecord>>,
    /// The reasons why operations failed. A failure ends its series of operations.
    failures: Mutex<Vec<String>>,
}

impl<'a> Journal<'a> {
    pub(super) fn new(began: Instant, report: &'a (dyn Fn(Progress) + Sync)) -> Self {
        Self {
            began,
            report,
            records: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    /// Returns the completed operations, which the summary lists among the faults.
    pub(super) fn records(&self) -> Vec<FaultRecord> {
        self.records.lock().clone()
    }

    /// Runs and records an operation. Returns true if it succeeded.
    async fn record(
        &self,
        kind: &str,
        text: &str,
        operation: impl Future<Output = Result<(), String>>,
    ) -> bool {
        let from = self.began.elapsed();
        if let Err(why) = operation.await {
            (self.report)(Progress::Part(format!("  FINDING in \"{text}\": {why}")));
            self.failures.lock().push(format!("{text}: {why}"));
            return false;
        }
        let to = self.began.elapsed();
        let seconds = to.saturating_sub(from).as_secs_f64();
        (self.report)(Progress::Part(format!("  {text} ({seconds:.1} s)")));
        self.records.lock().push(FaultRecord {
            kind: kind.to_owned(),
            text: text.to_owned(),
            from,
            to: Some(to),
            trouble: None,
        });
        true
    }

    fn count(&self, kind: &str) -> usize {
        let records = self.records.lock();
        records.iter().filter(|record| record.kind == kind).count()
    }
}

impl<'a> Secured<'a> {
    /// Creates a CA, and writes the certificate files of the testbed's members into `dir`.
    ///
    /// # Errors
    /// A certificate cannot be created or written.
    pub fn new(
        mode: Mode,
        testbed: &'a Testbed,
        cluster: ClusterId,
        dir: PathBuf,
    ) -> Result<Self, SetupError> {
        let create = || {
            let (ca, files) = (Ca::create(cluster)?, Files(dir));
            for member in testbed.members() {
                files.write_bundle(member, &ca.pem)?;
                files.write_certificate(member, &ca.issue(member, testbed)?)?;
            }
            let tokens = Workload::named().filter(|workload| !workload.is_resp());
            let tokens = tokens.map(|workload| Ok((workload.name(), users::new_token()?)));
            let secured = Self {
                mode,
                testbed,
                cluster,
                files,
                bundle: Mutex::new(ca.pem.clone()),
                ca: Mutex::new(Arc::new(ca)),
                tokens: tokens.collect::<Result<_, String>>()?,
                revocations: Mutex::default(),
            };
            if mode == Mode::Rotate {
                secured.update_operator()?;
            }
            Ok(secured)
        };
        create().map_err(SetupError)
    }

    /// Returns the flags to add to a member's command line at the start of the run.
    #[must_use]
    pub fn initial_flags(&self, member: Member) -> Vec<String> {
        match self.mode {
            Mode::Rotate => self.flags(member, TlsMode::Require, AuthMode::Enforce),
            Mode::Migrate => Vec::new(),
        }
    }

    /// Prepares a serving cluster for the load. It needs the masters, which may be removed
    /// afterwards.
    ///
    /// # Errors
    /// The users cannot be created.
    pub async fn prepare(&self) -> Result<(), SetupError> {
        match self.mode {
            Mode::Rotate => self.add_users().await.map_err(SetupError),
            Mode::Migrate => Ok(()),
        }
    }

    /// Runs the security operations. None begins after the plan's length, but those that have begun
    /// are completed.
    pub(super) async fn operate(&self, plan: &Plan, journal: &Journal<'_>) {
        let until = journal.began + plan.length;
        if self.mode == Mode::Migrate {
            return self.migrate(plan.replicas, journal).await;
        }
        let rounds = async {
            tokio::join!(
                self.rotate_until(until, journal),
                self.revoke_until(until, journal)
            )
        };
        tokio::select! {
            _ = rounds => {}
            never = self.probe_revoked(plan) => never,
        }
    }

    fn flags(&self, member: Member, tls: TlsMode, auth: AuthMode) -> Vec<String> {
        let mut flags = self.files.flags(member);
        flags.extend(["--tls".into(), tls.to_string()]);
        flags.extend(["--auth".into(), auth.to_string()]);
        flags
    }

    /// Makes the operator use the current CA's admin certificate and the current bundle.
    fn update_operator(&self) -> Result<(), String> {
        let operator = self.ca.lock().admin(&self.bundle.lock())?;
        self.testbed.credentials().set_operator(operator);
        Ok(())
    }

    fn addr(&self, member: Member) -> String {
        self.testbed.address(member).grpc.to_string()
    }

    fn nodes(&self) -> impl Iterator<Item = Member> + '_ {
        let members = self.testbed.members();
        members.filter(|member| matches!(member, Member::Node(_)))
    }

    fn has_masters(&self) -> bool {
        let mut members = self.testbed.members();
        members.any(|member| matches!(member, Member::Master(_)))
    }

    async fn status(&self, member: Member) -> Result<SecurityStatusResponse, String> {
        let (operator, addr) = (self.testbed.connector(), self.addr(member));
        let status = operator.security_status_at(&addr, REQUEST_TIMEOUT).await;
        status.map_err(|why| format!("{member}: {why}"))
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`STEP_TIMEOUT`].
async fn eventually<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            done => return done.map_err(|why| format!("after {STEP_TIMEOUT:?}: {why}")),
        }
    }
}

/// Returns the error that `why` describes, unless `holds`.
fn ensure(holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    holds.then_some(()).ok_or_else(why)
}

fn name(text: &str) -> Name {
    text.parse().expect("the harness uses valid names")
}

fn text(why: impl std::fmt::Display) -> String {
    why.to_string()
}

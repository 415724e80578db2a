//! The final checks of a secured run.
//!
//! Each `promise` string identifies its check in the JSON output, so it must not change.

use catena_client::{Client, Connector};

use super::migration::{MIGRATION_STEP, STEPS};
use super::revocation::{REVOCATION, Reception};
use super::rotation::{CA_ROTATION, REISSUE};
use super::{Journal, Mode, REQUEST_TIMEOUT, Secured, ensure, eventually, text};
use crate::live::load::Workload;
use crate::live::run::Plan;
use crate::live::summary::FinalCheck;
use crate::live::testbed::Member;
use crate::live::timeline::OpStats;

fn check(promise: &'static str, result: Result<String, String>) -> FinalCheck {
    FinalCheck {
        promise,
        is_kept: result.is_ok(),
        detail: result.unwrap_or_else(|why| why),
    }
}

impl Secured<'_> {
    /// Runs the checks, after the load has ended. The last one removes the masters. A run that was
    /// stopped early is judged only by what it has observed.
    pub(in crate::live) async fn final_checks(
        &self,
        plan: &Plan,
        journal: &Journal<'_>,
        writes: &OpStats,
        is_cut_short: bool,
    ) -> Vec<FinalCheck> {
        let operations = self.check_operations(journal, is_cut_short);
        let is_secured = operations.is_ok() && !is_cut_short;
        let mut checks = vec![check("the security operations completed", operations)];
        if plan.kinds.is_empty() {
            checks.push(check(
                "no write failed or has an unknown outcome",
                check_writes(writes),
            ));
        }
        if self.mode == Mode::Rotate {
            let revocations = self.revocations.lock();
            let refusals = format!("{} tries were refused", revocations.refusals);
            let result = revocations.violation.clone().map_or(Ok(refusals), Err);
            checks.push(check(
                "no node accepted a token that it knew was revoked",
                result,
            ));
        }
        if is_secured {
            let restarted = self.check_restart_without_masters(plan).await;
            checks.push(check(
                "access rules survive a restart without masters",
                restarted,
            ));
        }
        checks
    }

    fn check_operations(
        &self,
        journal: &Journal<'_>,
        is_cut_short: bool,
    ) -> Result<String, String> {
        let (counts, is_enough) = match self.mode {
            Mode::Rotate => {
                let [cas, reissues, revocations] =
                    [CA_ROTATION, REISSUE, REVOCATION].map(|kind| journal.count(kind));
                let counts =
                    format!("{cas} CA rotations, {reissues} reissues, {revocations} revocations");
                (counts, cas > 0 && revocations > 0)
            }
            Mode::Migrate => {
                let (done, all) = (journal.count(MIGRATION_STEP), STEPS.len());
                (format!("{done} of {all} migration steps"), done == all)
            }
        };
        let failures = journal.failures.lock();
        if failures.is_empty() && (is_enough || is_cut_short) {
            Ok(counts)
        } else {
            Err([&[counts][..], &failures].concat().join("\n"))
        }
    }

    /// Kills every process and starts only the nodes. Each must accept a user at once, and refuse
    /// the revoked tokens and plaintext.
    async fn check_restart_without_masters(&self, plan: &Plan) -> Result<String, String> {
        let revoked = self.revocations.lock().newest.clone();
        if let Some(newest) = revoked.back().filter(|_| self.has_masters()) {
            eventually(|| self.check_all_stored(newest.version)).await?;
        }
        let members: Vec<Member> = self.testbed.members().collect();
        let (nodes, masters): (Vec<Member>, Vec<Member>) = members
            .iter()
            .partition(|member| matches!(member, Member::Node(_)));
        self.testbed.kill_all(&members).await;
        self.testbed.retire(&masters).await;
        // One at a time, so that the first has no peer to get the table from.
        for node in nodes.iter().copied() {
            self.testbed.ensure_running(node).await.map_err(text)?;
            let valid = self
                .tokens
                .values()
                .take(1)
                .map(|token| (token, Reception::Accepted));
            let revoked = revoked
                .iter()
                .map(|revoked| (&revoked.token, Reception::Refused));
            for (token, expected) in revoked.chain(valid) {
                let decided = || async {
                    match self.try_token(node, token).await {
                        Reception::Undecided(why) => Err(format!("{node}: {why}")),
                        decided => Ok(decided),
                    }
                };
                let found = eventually(decided).await?;
                ensure(found == expected, || {
                    format!("a token at {node}: expected {expected:?}, found {found:?}")
                })?;
            }
            let (plaintext, addr) = (Connector::default(), self.addr(node));
            let is_refused = plaintext.status_at(&addr, REQUEST_TIMEOUT).await.is_err();
            ensure(is_refused, || format!("{node} accepts plaintext"))?;
        }
        eventually(|| self.check_healthy(plan.replicas)).await?;
        self.check_grants().await?;
        Ok(format!(
            "{} nodes serve a user, and refuse revoked tokens",
            nodes.len()
        ))
    }

    /// Checks that a workload's user can write under its own prefix, and not under another one.
    async fn check_grants(&self) -> Result<(), String> {
        let (own, other) = (Workload::Register, Workload::Counter);
        let endpoints: Vec<String> = self.nodes().map(|node| self.addr(node)).collect();
        let connector = self.testbed.credentials().user(own.name());
        let client = Client::builder(endpoints).connector(connector).connect();
        let client = client.await.map_err(text)?;
        let written = client.put(format!("{own}/restarted"), "yes").await;
        written.map_err(|why| format!("a user's write failed: {why}"))?;
        let foreign = client.put(format!("{other}/restarted"), "no").await;
        let is_denied = foreign.as_ref().is_err_and(|why| why.security().is_some());
        ensure(is_denied, || {
            format!("a write without a grant returned {foreign:?}")
        })
    }
}

fn check_writes(writes: &OpStats) -> Result<String, String> {
    let (ok, failed, unknown) = (writes.ok, writes.failed, writes.unknown);
    let counts = format!("{ok} ok, {failed} failed, {unknown} unknown");
    if ok > 0 && failed + unknown == 0 {
        Ok(counts)
    } else {
        Err(format!("{counts}; the history has the errors"))
    }
}

//! The checks after all faults are healed: the cluster recovers, accepts writes, has lost no
//! acknowledged write, and no process has crashed.
//!
//! Each `promise` string identifies its check in the JSON output, so it must not change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Client, ScanRange};
use catena_proto::ids::Seq;

use super::{Run, RunError, check_history, failed};
use crate::live::load::segment::Segment;
use crate::live::probe;
use crate::live::summary::FinalCheck;
use crate::live::testbed::{Member, UnexpectedExit};

/// Time that the cluster has to become healthy after all faults are healed. Before catena 0.5, a
/// node that was excluded repeatedly rejoins after a backoff of up to 160 s, which nothing clears.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout of a segment's final reads after all faults are healed.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout that replaces `HEALTHY_TIMEOUT` and `READ_BACK_TIMEOUT` after a stop request.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between polls of a cluster that is not healthy yet.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Exit status of a node whose disk failed.
const DISK_FAILED: i32 = 4;

impl Run<'_> {
    pub(super) fn check_findings(&self) -> FinalCheck {
        FinalCheck {
            promise: "the cluster got over each fault",
            is_kept: self.findings.is_empty(),
            detail: match self.findings.as_slice() {
                [] => "no findings".into(),
                findings => findings.join("\n"),
            },
        }
    }

    pub(super) async fn check_healthy(&self) -> FinalCheck {
        let healed = Instant::now();
        let mut problem = None;
        while healed.elapsed() < self.timeout_for(HEALTHY_TIMEOUT) {
            let status = probe::poll(&self.members, &self.context.lab.connector()).await;
            problem = status.first_problem(&self.members, self.plan.replicas);
            if problem.is_none() {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let after = healed.elapsed().as_secs_f64();
        FinalCheck {
            promise: "every chain is whole and serves",
            is_kept: problem.is_none(),
            detail: match problem {
                None => format!("{after:.1} s after all faults were healed"),
                Some(problem) => format!("{after:.0} s after all faults were healed: {problem}"),
            },
        }
    }

    /// Checks that a new client can write and read a key under each workload's prefix.
    pub(super) async fn check_new_writes(&self) -> FinalCheck {
        let written = async {
            let client = self.client().await?;
            for workload in &self.plan.workloads {
                let key = format!("{}after", workload.prefix());
                let written = client.put(key.clone(), "healed").await?;
                let read = client.get(key.clone()).await?;
                if read.is_none_or(|read| read.version != written.version) {
                    return Ok(Some(format!(
                        "{key} was written, but a read returned another version"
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

    /// Ends the last segment, then checks the final state of all segments' keys.
    pub(super) async fn read_back(&mut self, segment: Segment) -> Result<FinalCheck, RunError> {
        let promise = "every acknowledged write is there";
        let lost = |detail| FinalCheck {
            promise,
            is_kept: false,
            detail,
        };
        let history = self.plan.history.clone();
        let ended = segment.end(&self.ledger);
        let within = self.timeout_for(READ_BACK_TIMEOUT);
        let Ok(ended) = tokio::time::timeout(within, ended).await else {
            let within = within.as_secs();
            return Ok(lost(format!(
                "the final reads did not finish within {within} s"
            )));
        };
        ended.map_err(|why| failed(&history, why))?;
        self.checks
            .spawn(check_history(history, self.plan.workloads.clone()));
        // Earlier segments may still be reading, and the ledger must be complete.
        let mut waiting = std::mem::take(&mut self.checks);
        while let Some(checked) = waiting.join_next().await {
            self.record_results(checked)?;
        }
        let found = match self.read_all().await {
            Ok(found) => found,
            Err(why) => return Ok(lost(format!("the final scan failed: {why}"))),
        };
        let ledger = self.ledger.lock();
        let violations = ledger.violations(&found);
        let mut detail = format!("{} keys read back and scanned", ledger.keys());
        if ledger.evicted() > 0 {
            detail += &format!(
                "; {} older keys were read back but not scanned",
                ledger.evicted()
            );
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
            // Copy the key, or it would keep the whole page in memory.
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
        let builder = Client::builder(endpoints.collect::<Vec<_>>());
        builder
            .connector(self.context.lab.connector())
            .connect()
            .await
    }

    /// Checks the replies to Redis clients, if the run had any.
    pub(super) fn check_replies(&self) -> Option<FinalCheck> {
        let judged = self.replies.lock().judge();
        let has_clients = self
            .plan
            .workloads
            .iter()
            .any(|workload| workload.is_resp());
        has_clients.then(|| FinalCheck {
            promise: "Redis clients got only expected replies",
            is_kept: judged.is_ok(),
            detail: judged.unwrap_or_else(|why| why),
        })
    }

    /// Checks that no process exited unexpectedly. In a run with disk faults, a node may exit with
    /// the status for a failed disk.
    pub(super) fn check_exits(&self) -> FinalCheck {
        let unexpected_exits = self.context.lab.unexpected_exits();
        let has_disk_faults = self
            .plan
            .kinds
            .iter()
            .any(|kind| kind.name().starts_with("disk-"));
        let is_expected = |exit: &&UnexpectedExit| {
            let is_node = matches!(exit.member, Member::Node(_));
            has_disk_faults && is_node && exit.status.code() == Some(DISK_FAILED)
        };
        let (expected, wrong): (Vec<&UnexpectedExit>, Vec<&UnexpectedExit>) =
            unexpected_exits.iter().partition(is_expected);
        let describe = |exit: &&UnexpectedExit| {
            let UnexpectedExit {
                member,
                status,
                last_words,
                ..
            } = exit;
            format!("{member} exited: {status}\n{last_words}")
        };
        FinalCheck {
            promise: "no process ended that should not",
            is_kept: wrong.is_empty(),
            detail: match (wrong.as_slice(), expected.len()) {
                ([], 0) => "no unexpected exits".into(),
                ([], failed) => format!("{failed} exited because their disks failed, as required"),
                (wrong, _) => wrong.iter().map(describe).collect::<Vec<_>>().join("\n"),
            },
        }
    }

    /// Returns the timeout for a final check, which is shortened after a stop request.
    fn timeout_for(&self, usual: Duration) -> Duration {
        if self.is_cut_short {
            usual.min(STOPPING_TIMEOUT)
        } else {
            usual
        }
    }
}

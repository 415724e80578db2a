//! Checks recorded histories against the store's guarantees, and accumulates a verdict per workload
//! over all segments.

#![allow(clippy::disallowed_methods, reason = "runtime: reads the history file")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use super::load::Workload;
use crate::check::etcd::history::Record;
use crate::check::model::Model;
use crate::check::property::PropertyReport;
use crate::check::report::Verdict;
use crate::check::snapshots::{self, Snapshot};
use crate::check::specification::{CheckResult, Specification};
use crate::check::{Limits, Options, etcd, list_append, parse, queue};

/// Memory limit of one search, which shares the machine with the cluster under test.
const SEARCH_BYTES_MAX: usize = 512 << 20;
/// Step limit of one search, a few seconds' worth. Typical histories need a hundredth of it.
const STEPS_MAX: u64 = 100_000_000;
/// Maximum number of violation reports that are kept.
const TEXTS_MAX: usize = 8;

/// The accumulated check result of one workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadResult {
    /// The worst verdict of all segments.
    pub verdict: Verdict,
    /// Number of operations checked, including scans.
    pub operations: u64,
    /// Number of keys checked.
    pub keys: u64,
    /// The violations, as `catena jepsen check` prints them.
    pub texts: Vec<String>,
}

/// The results of all workloads of a run.
pub type WorkloadResults = BTreeMap<Workload, WorkloadResult>;

impl Workload {
    /// Returns the specifications that the workload's history must satisfy, unless it has a
    /// checker of its own.
    const fn specifications(self) -> &'static [Specification] {
        const KEYS: Specification = Specification::Keys(Model::Catena);
        match self {
            Self::Register | Self::Counter | Self::Append | Self::Ttl => &[KEYS],
            Self::RespRegister | Self::RespBank => &[KEYS],
            Self::RespCounter | Self::RespPipeline => &[KEYS, Specification::Pipeline],
            Self::Lock => &[KEYS, Specification::Lock],
            Self::Scan => &[KEYS, Specification::Scan],
            Self::Watch => &[KEYS, Specification::Watch],
            Self::Bank => &[KEYS, Specification::Scan, Specification::Bank],
            Self::Etcd
            | Self::ListAppend
            | Self::CrossShardBank
            | Self::Phantoms
            | Self::RespQueue => &[],
        }
    }
}

/// Checks the history of one segment.
///
/// # Errors
/// The file cannot be read or parsed. Either indicates a failure of the harness itself.
pub fn check_history(history: &Path, workloads: &[Workload]) -> io::Result<WorkloadResults> {
    let text = std::fs::read_to_string(history)?;
    let parsed = parse::parse(&text, None).map_err(io::Error::other)?;
    let etcd_records = Record::parse_all(&text).map_err(io::Error::other)?;
    let snapshots = Snapshot::parse_all(&text).map_err(io::Error::other)?;
    let queue_records = queue::Record::parse_all(&text).map_err(io::Error::other)?;
    drop(text);
    let options = Options {
        limits: Limits {
            steps_max: STEPS_MAX,
            memory_bytes_max: SEARCH_BYTES_MAX,
        },
        ..Options::default()
    };
    let mut results = WorkloadResults::new();
    for workload in workloads {
        let own = match workload {
            Workload::Etcd => Some(check_etcd(&etcd_records)),
            Workload::ListAppend => {
                let report = list_append::check(&parsed.transactions);
                Some(WorkloadResult::of(report, parsed.transactions.key_count()))
            }
            Workload::CrossShardBank => Some(check_snapshots(
                &snapshots,
                *workload,
                snapshots::is_balanced,
            )),
            Workload::Phantoms => Some(check_snapshots(
                &snapshots,
                *workload,
                snapshots::has_no_phantom,
            )),
            Workload::RespQueue => {
                let (report, queues) = queue::check(&queue_records);
                Some(WorkloadResult::of(report, queues))
            }
            _ => None,
        };
        if let Some(result) = own {
            results.insert(*workload, result);
            continue;
        }
        let part = parsed.with_prefix(workload.prefix().as_bytes());
        let mut result = WorkloadResult {
            verdict: Verdict::Linearizable,
            operations: (part.operations().len()
                + part.scans().len()
                + part.lock_operations().len()) as u64,
            keys: part.by_key().len() as u64,
            texts: Vec::new(),
        };
        for specification in workload.specifications() {
            let judged = specification
                .check(&part, &options)
                .map_err(io::Error::other)?;
            result.add_judgement(&judged);
        }
        results.insert(*workload, result);
    }
    Ok(results)
}

fn check_etcd(records: &[Record]) -> WorkloadResult {
    let findings = etcd::check(records);
    let texts = findings.texts();
    WorkloadResult {
        verdict: match (texts.len(), findings.operations) {
            (0, 0) => Verdict::Undecided,
            (0, _) => Verdict::Linearizable,
            _ => Verdict::NotLinearizable,
        },
        operations: findings.operations,
        keys: findings.keys,
        texts,
    }
}

fn check_snapshots(
    all: &[Snapshot],
    workload: Workload,
    invariant: fn(&snapshots::Rows) -> Result<(), String>,
) -> WorkloadResult {
    let own = all
        .iter()
        .filter(|snapshot| snapshot.workload == workload.name());
    let keys: BTreeSet<&String> = own.flat_map(|snapshot| snapshot.rows.keys()).collect();
    WorkloadResult::of(
        snapshots::check(all, workload.name(), invariant),
        keys.len(),
    )
}

impl WorkloadResult {
    fn of(report: PropertyReport, keys: usize) -> Self {
        let mut result = Self {
            verdict: Verdict::Linearizable,
            operations: report.looked_at,
            keys: keys as u64,
            texts: Vec::new(),
        };
        result.add_judgement(&CheckResult::Property(report));
        result
    }

    fn add_judgement(&mut self, judged: &CheckResult) {
        self.verdict = worse(self.verdict, judged.verdict());
        if judged.verdict() != Verdict::Linearizable {
            self.texts.push(judged.to_text());
        }
    }

    /// Adds the result of another segment.
    pub fn merge(&mut self, other: Self) {
        self.verdict = worse(self.verdict, other.verdict);
        self.operations += other.operations;
        self.keys += other.keys;
        self.texts.extend(other.texts);
        self.texts.truncate(TEXTS_MAX);
    }
}

/// Returns the worse verdict. A violation is worst, and undecided is not a pass.
const fn worse(a: Verdict, b: Verdict) -> Verdict {
    match (a, b) {
        (Verdict::NotLinearizable, _) | (_, Verdict::NotLinearizable) => Verdict::NotLinearizable,
        (Verdict::Undecided, _) | (_, Verdict::Undecided) => Verdict::Undecided,
        (Verdict::Linearizable, Verdict::Linearizable) => Verdict::Linearizable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history in which two clients increment a counter, and the second one gets
    /// `second`.
    fn history(second: u64) -> String {
        format!(
            r#"{{"type":"invoke","process":0,"op":"incr","key":"counter/1","by":1}}
{{"type":"ok","process":0,"value":"1","version":5}}
{{"type":"invoke","process":1,"op":"incr","key":"counter/1","by":1}}
{{"type":"ok","process":1,"value":"{second}","version":6}}
{{"type":"invoke","process":1,"op":"get","key":"register/1"}}
{{"type":"ok","process":1,"value":null}}
"#
        )
    }

    #[test]
    fn each_workload_has_its_own_verdict_and_one_bad_segment_fails_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let workloads = [Workload::Register, Workload::Counter];
        let check_history = |second| {
            let path = dir.path().join("history");
            std::fs::write(&path, history(second)).expect("written");
            super::check_history(&path, &workloads).expect("a history")
        };
        let (mut good, bad) = (check_history(2), check_history(1));
        let verdict = |results: &WorkloadResults, of: Workload| results[&of].verdict;
        assert_eq!(verdict(&good, Workload::Counter), Verdict::Linearizable);
        assert_eq!(verdict(&bad, Workload::Counter), Verdict::NotLinearizable);
        assert_eq!(verdict(&bad, Workload::Register), Verdict::Linearizable);
        let sum = good
            .get_mut(&Workload::Counter)
            .expect("the workload was checked");
        sum.merge(bad[&Workload::Counter].clone());
        assert_eq!((sum.verdict, sum.operations), (Verdict::NotLinearizable, 4));
        assert!(
            sum.texts[0].contains("cannot be explained"),
            "{}",
            sum.texts[0]
        );
    }
}

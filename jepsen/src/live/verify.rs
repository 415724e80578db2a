//! Holds what clients saw to what the store promises: a verdict for each workload, over all chapters of a run.

#![allow(clippy::disallowed_methods, reason = "runtime: reads the history back")]

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::load::Workload;
use crate::check::model::Model;
use crate::check::report::Verdict;
use crate::check::specification::{CheckResult, Specification};
use crate::check::{Limits, Options, parse};

/// Memory that one search may use: it runs beside the cluster that it judges.
const SEARCH_BYTES_MAX: usize = 512 << 20;
/// Steps of one search, some seconds: a run makes histories that need a hundredth.
const STEPS_MAX: u64 = 100_000_000;
/// Most violations whose text is kept.
const TEXTS_MAX: usize = 8;

/// The verdict on a workload so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadResult {
    /// The worst verdict of all chapters.
    pub verdict: Verdict,
    /// Operations that were looked at, scans included.
    pub operations: u64,
    /// Keys that were looked at.
    pub keys: u64,
    /// What is wrong, as `catena jepsen check` prints it.
    pub texts: Vec<String>,
}

/// The verdicts of a run.
pub type WorkloadResults = BTreeMap<Workload, WorkloadResult>;

impl Workload {
    /// What its history is held to.
    const fn specifications(self) -> &'static [Specification] {
        const KEYS: Specification = Specification::Keys(Model::Catena);
        match self {
            Self::Register | Self::Counter | Self::Append | Self::Ttl => &[KEYS],
            Self::Scan => &[KEYS, Specification::Scan],
            Self::Watch => &[KEYS, Specification::Watch],
            Self::Bank => &[KEYS, Specification::Scan, Specification::Bank],
        }
    }
}

/// Checks the history of one chapter.
///
/// # Errors
/// The file cannot be read, or is no history: both mean that the harness itself is broken.
pub fn check_history(history: &Path, workloads: &[Workload]) -> io::Result<WorkloadResults> {
    let text = std::fs::read_to_string(history)?;
    let whole = parse::parse(&text, None).map_err(io::Error::other)?;
    drop(text);
    let options = Options {
        limits: Limits {
            steps_max: STEPS_MAX,
            memory_bytes_max: SEARCH_BYTES_MAX,
        },
        ..Options::default()
    };
    let mut standings = WorkloadResults::new();
    for workload in workloads {
        let part = whole.with_prefix(format!("{workload}/").as_bytes());
        let mut standing = WorkloadResult {
            verdict: Verdict::Linearizable,
            operations: (part.operations().len() + part.scans().len()) as u64,
            keys: part.by_key().len() as u64,
            texts: Vec::new(),
        };
        for specification in workload.specifications() {
            let judged = specification
                .check(&part, &options)
                .map_err(io::Error::other)?;
            standing.hear(&judged);
        }
        standings.insert(*workload, standing);
    }
    Ok(standings)
}

impl WorkloadResult {
    fn hear(&mut self, judged: &CheckResult) {
        self.verdict = worse(self.verdict, judged.verdict());
        if judged.verdict() != Verdict::Linearizable {
            self.texts.push(judged.to_text());
        }
    }

    /// Adds another chapter's.
    pub fn merge(&mut self, other: Self) {
        self.verdict = worse(self.verdict, other.verdict);
        self.operations += other.operations;
        self.keys += other.keys;
        self.texts.extend(other.texts);
        self.texts.truncate(TEXTS_MAX);
    }
}

/// A violation outweighs everything; what is undecided is no pass.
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

    /// A counter that two clients raise, and what the second one was told.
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
    fn each_workload_has_its_own_verdict_and_a_bad_chapter_outweighs_good_ones() {
        let dir = tempfile::tempdir().expect("a folder");
        let workloads = [Workload::Register, Workload::Counter];
        let check_history = |second| {
            let path = dir.path().join("history");
            std::fs::write(&path, history(second)).expect("written");
            super::check_history(&path, &workloads).expect("a history")
        };
        let (mut good, bad) = (check_history(2), check_history(1));
        let verdict = |standings: &WorkloadResults, of: Workload| standings[&of].verdict;
        assert_eq!(verdict(&good, Workload::Counter), Verdict::Linearizable);
        assert_eq!(verdict(&bad, Workload::Counter), Verdict::NotLinearizable);
        assert_eq!(verdict(&bad, Workload::Register), Verdict::Linearizable);
        let sum = good.get_mut(&Workload::Counter).expect("it was judged");
        sum.merge(bad[&Workload::Counter].clone());
        assert_eq!((sum.verdict, sum.operations), (Verdict::NotLinearizable, 4));
        assert!(
            sum.texts[0].contains("cannot be explained"),
            "{}",
            sum.texts[0]
        );
    }
}

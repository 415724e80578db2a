//! The invariants that every consistent read across shards must show: a bank's total, and the
//! limit on the rows of a range.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::property::PropertyReport;

/// The start of a snapshot's line in a history.
const LINE_START: &str = r#"{"type":"snapshot","record":"#;

/// The number of rows at which the `phantoms` workload stops inserting.
pub(crate) const PHANTOM_ROWS_MAX: usize = 4;

/// The rows of a workload that one consistent read returned.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) workload: String,
    /// The kind of request: `batch`, `scan` or `transact`.
    pub(crate) method: String,
    /// Nanoseconds since the start of the run.
    pub(crate) time: u64,
    pub(crate) rows: Rows,
}

/// Keys and their values.
pub(crate) type Rows = BTreeMap<String, String>;

impl Snapshot {
    pub(crate) fn to_line(&self) -> String {
        format!("{LINE_START}{}}}", serde_json::json!(self))
    }

    /// Returns the snapshots among the lines of a history.
    pub(crate) fn parse_all(text: &str) -> serde_json::Result<Vec<Self>> {
        let lines = text.lines();
        lines
            .filter_map(|line| line.strip_prefix(LINE_START))
            .map(|record| serde_json::from_str(record.strip_suffix('}').unwrap_or(record)))
            .collect()
    }
}

/// Checks `invariant` on the snapshots of `workload`. Empty ones prove nothing, and do not count.
pub(crate) fn check(
    snapshots: &[Snapshot],
    workload: &'static str,
    invariant: fn(&Rows) -> Result<(), String>,
) -> PropertyReport {
    let mut report = PropertyReport::new(workload, "consistent reads");
    for snapshot in snapshots {
        if snapshot.workload != workload || snapshot.rows.is_empty() {
            continue;
        }
        report.looked_at += 1;
        if let Err(why) = invariant(&snapshot.rows) {
            let (method, ms) = (&snapshot.method, snapshot.time / 1_000_000);
            report.add(format!("a {method} at {ms} ms: {why}\n"));
        }
    }
    report
}

/// Checks that balances add up to 0, as they did before the first transfer.
pub(crate) fn is_balanced(accounts: &Rows) -> Result<(), String> {
    let balances = accounts.values().map(|value| value.parse().ok());
    match balances
        .map(|balance: Option<i64>| balance.map(i128::from))
        .sum::<Option<i128>>()
    {
        Some(0) => Ok(()),
        Some(total) => Err(format!("the total is {total}, not 0: {accounts:?}")),
        None => Err(format!("a balance is not a number: {accounts:?}")),
    }
}

/// Checks rows whose values are the number of rows that their insert counted. An insert counts all
/// older rows that still exist, so at most `n + 1` rows have a count of `n` or less.
pub(crate) fn has_no_phantom(rows: &Rows) -> Result<(), String> {
    if rows.len() > PHANTOM_ROWS_MAX {
        return Err(format!("more than {PHANTOM_ROWS_MAX} rows: {rows:?}"));
    }
    let mut counts: Vec<Option<usize>> = rows.values().map(|count| count.parse().ok()).collect();
    counts.sort_unstable();
    let is_possible = |(older, count): (usize, Option<usize>)| {
        count.is_some_and(|count| (older..PHANTOM_ROWS_MAX).contains(&count))
    };
    if counts.into_iter().enumerate().all(is_possible) {
        Ok(())
    } else {
        Err(format!("an insert has missed another one: {rows:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::report::Verdict::{self, Linearizable, NotLinearizable, Undecided};

    fn verdict(values: &str, invariant: fn(&Rows) -> Result<(), String>) -> Verdict {
        let row = |(key, value): (usize, &str)| (key.to_string(), value.to_owned());
        let snapshot = Snapshot {
            workload: "test".into(),
            method: "scan".into(),
            time: 0,
            rows: values.split_whitespace().enumerate().map(row).collect(),
        };
        let parsed = Snapshot::parse_all(&snapshot.to_line()).expect("well formed");
        check(&parsed, "test", invariant).verdict()
    }

    #[test]
    fn half_a_transfer_is_a_violation() {
        assert_eq!(verdict("5 -7 2", is_balanced), Linearizable);
        assert_eq!(verdict("5 -7", is_balanced), NotLinearizable);
        assert_eq!(verdict("0 x", is_balanced), NotLinearizable);
        assert_eq!(verdict("", is_balanced), Undecided);
    }

    #[test]
    fn inserts_that_missed_each_other_are_a_violation_even_below_the_limit() {
        for counts in ["0", "3 0 2 1", "3 3 3 3", "1 1"] {
            assert_eq!(verdict(counts, has_no_phantom), Linearizable, "{counts}");
        }
        for counts in ["0 0", "1 0 1", "3 3 3 3 3", "4", "x"] {
            assert_eq!(verdict(counts, has_no_phantom), NotLinearizable, "{counts}");
        }
    }
}

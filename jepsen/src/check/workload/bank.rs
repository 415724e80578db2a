//! The bank checker: transfers between accounts conserve the total, so batches are atomic.
//!
//! Clients transfer amounts between the accounts of one shard, each transfer in one batch. A scan
//! page is a snapshot, so every page that contains all accounts must show the same total. A batch
//! that is applied or observed partially changes the total.
//!
//! This checker does not detect wrong balances that add up to the right total; the linearizability
//! search checks each account.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::scan::CompletedScan;
use crate::check::history::History;
use crate::check::operation::DisplayBytes;
use crate::check::property::PropertyReport;

/// Checks that all scans of the same range show the same total. Only scans that had no limit and
/// returned exactly one page are checked.
#[must_use]
pub fn check(history: &History) -> PropertyReport {
    let mut report = PropertyReport::new("bank", "consistent reads of all accounts");
    // The first total seen for each scanned range.
    let mut first: BTreeMap<(&Bytes, &Option<Bytes>), (i128, &CompletedScan)> = BTreeMap::new();
    for scanned in history.scans() {
        let Some(total) = total(scanned) else {
            continue;
        };
        report.looked_at += 1;
        let range = (&scanned.scan.from, &scanned.scan.to);
        let (expected, at) = *first.entry(range).or_insert((total, scanned));
        if total != expected {
            report.add(format!(
                "the accounts starting at {} total {total}, but totaled {expected} before\n{}{}",
                DisplayBytes(&scanned.scan.from),
                accounts("before", at),
                accounts("then", scanned),
            ));
        }
    }
    report
}

fn total(scanned: &CompletedScan) -> Option<i128> {
    let [page] = scanned.pages.as_slice() else {
        return None;
    };
    if scanned.scan.limit.is_some() {
        return None;
    }
    let amount = |value: &Bytes| std::str::from_utf8(value).ok()?.parse::<i64>().ok();
    page.iter()
        .map(|row| amount(&row.value).map(i128::from))
        .sum()
}

fn accounts(when: &str, scanned: &CompletedScan) -> String {
    let row = |row: &super::scan::Row| {
        let version = row.version.map(|version| format!(" (version {version})"));
        let version = version.unwrap_or_default();
        format!(
            "  {when:<7}{}: {}{version}\n",
            DisplayBytes(&row.key),
            DisplayBytes(&row.value)
        )
    };
    let mut rows: Vec<_> = scanned.pages.iter().flatten().collect();
    rows.sort_by_key(|row| &row.key);
    rows.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::format::json_lines;
    use crate::check::linearizability::model::Model;
    use crate::check::report::Verdict;
    use crate::check::{Options, check_history};

    /// Returns a history with a transfer of 10 from `a` to `b`, and two concurrent scans that
    /// return the balances `first` and `second`.
    fn history(first: (&str, &str), second: (&str, &str)) -> History {
        let page = |(a, b): (&str, &str)| {
            format!(r#"[{{"key":"a","value":"{a}"}},{{"key":"b","value":"{b}"}}]"#)
        };
        let text = format!(
            r#"{{"type":"invoke","process":0,"op":"batch","changes":[{{"op":"put","key":"a","value":"50","expect_absent":true}},{{"op":"put","key":"b","value":"50"}}]}}
{{"type":"ok","process":0,"op":"batch","version":1}}
{{"type":"invoke","process":1,"op":"scan"}}
{{"type":"invoke","process":2,"op":"scan"}}
{{"type":"invoke","process":0,"op":"batch","changes":[{{"op":"put","key":"a","value":"40","expect_version":1}},{{"op":"incr","key":"b","by":10}}]}}
{{"type":"ok","process":0,"op":"batch","version":2}}
{{"type":"invoke","process":0,"op":"batch","changes":[{{"op":"put","key":"a","value":"0","expect_version":1}},{{"op":"delete","key":"b"}}]}}
{{"type":"ok","process":0,"op":"batch","matched":false,"condition":0,"version":2}}
{{"type":"ok","process":1,"op":"scan","pages":[{}]}}
{{"type":"ok","process":2,"op":"scan","pages":[{}]}}
"#,
            page(first),
            page(second)
        );
        json_lines::parse(&text).expect("well formed")
    }

    #[test]
    fn a_changed_total_is_a_violation_even_if_each_account_is_linearizable() {
        for (second, verdict) in [
            (("50", "50"), Verdict::Linearizable),
            (("40", "60"), Verdict::Linearizable),
            (("40", "50"), Verdict::NotLinearizable),
            (("50", "60"), Verdict::NotLinearizable),
        ] {
            let history = history(("50", "50"), second);
            let report = check(&history);
            assert_eq!(
                (report.verdict(), report.looked_at),
                (verdict, 2),
                "{}",
                report.to_text()
            );
            let keys = check_history(&history, Model::Catena, &Options::default()).expect("known");
            assert_eq!(keys.verdict(), Verdict::Linearizable, "{}", keys.to_text());
        }
    }

    #[test]
    fn the_search_detects_a_balance_that_was_never_written() {
        let history = history(("50", "50"), ("0", "100"));
        assert_eq!(check(&history).verdict(), Verdict::Linearizable);
        let keys = check_history(&history, Model::Catena, &Options::default()).expect("known");
        assert_eq!(
            keys.verdict(),
            Verdict::NotLinearizable,
            "{}",
            keys.to_text()
        );
    }
}

//! Checks that each page of a scan is a snapshot of its shard.
//!
//! The versions of all keys in a shard are positions in one log. A page with a key at version 40
//! was read at position 40 or later, so it must show every other key as of 40 or later. In such a
//! page, this checker detects:
//!
//! - a key at version 17 that was overwritten at 30;
//! - a missing key that was written at 30 and cannot have been deleted since.
//!
//! It cannot detect a violation if the writes in between have unknown outcomes and thus no
//! versions, or in a history without versions. The linearizability search checks each row
//! individually ([`super::scan::as_reads`]).

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::Seq;

use super::scan::{CompletedScan, Row};
use crate::check::history::History;
use crate::check::operation::{DisplayBytes, Op, Operation, Outcome, Response};
use crate::check::property::PropertyReport;

/// The writes to one key.
#[derive(Debug, Default)]
struct Writes<'a> {
    /// The writes with a known version.
    known: BTreeMap<Seq, &'a Operation>,
    /// True if a delete with an unknown outcome or version may have removed the key at any time.
    maybe_deleted: bool,
}

/// Checks that every page of every scan in the history is a snapshot of its shard.
#[must_use]
pub fn check(history: &History) -> PropertyReport {
    let mut keys: BTreeMap<&Bytes, Writes<'_>> = BTreeMap::new();
    for operation in history.operations() {
        let writes = keys.entry(&operation.key).or_default();
        match created_version(operation) {
            Some(version) => drop(writes.known.insert(version, operation)),
            None => writes.maybe_deleted |= may_delete(operation),
        }
    }
    let mut report = PropertyReport::new("scan", "pages");
    for scanned in history.scans() {
        for page in &scanned.pages {
            report.looked_at += 1;
            if let Some(violation) = find_violation(scanned, page, &keys) {
                report.add(violation);
            }
        }
    }
    report
}

/// Returns the version that an operation created, if its response reports one.
pub(in crate::check) fn created_version(operation: &Operation) -> Option<Seq> {
    match &operation.outcome {
        Outcome::Ok(
            Response::Written { version }
            | Response::Counted { version, .. }
            | Response::Deleted { version, .. },
        ) => *version,
        _ => None,
    }
}

fn may_delete(operation: &Operation) -> bool {
    let was_absent = Outcome::Ok(Response::Deleted {
        existed: Some(false),
        version: None,
    });
    matches!(operation.op, Op::Delete)
        && operation.outcome != Outcome::Failed
        && operation.outcome != was_absent
}

/// Describes the first violation in a page, if any.
fn find_violation(
    scanned: &CompletedScan,
    page: &[Row],
    keys: &BTreeMap<&Bytes, Writes<'_>>,
) -> Option<String> {
    let newest = page.iter().max_by_key(|row| row.version)?;
    let position = newest.version?;
    let (first, last) = (page.first()?, page.last()?);
    let (low, high) = (
        first.key.clone().min(last.key.clone()),
        first.key.clone().max(last.key.clone()),
    );
    let shown: BTreeMap<&Bytes, &Row> = page.iter().map(|row| (&row.key, row)).collect();
    keys.range::<Bytes, _>(&low..=&high).find_map(|(key, writes)| {
        let (later, seen) = match shown.get(key) {
            Some(row) => {
                let after = row.version?.next();
                let later = writes.known.range(after..=position.max(after)).next_back();
                let later = later.filter(|(version, _)| **version <= position)?;
                (later, format!("at version {}", row.version?))
            }
            None => {
                let later = writes.known.range(..=position).next_back()?;
                let mut following = writes.known.range(position..);
                let deleted_after = following.any(|(_, write)| write.op == Op::Delete);
                if later.1.op == Op::Delete || deleted_after || writes.maybe_deleted {
                    return None;
                }
                (later, "absent".to_owned())
            }
        };
        let (version, write) = later;
        Some(format!(
            "{process} scanned, and one page shows\n  {newest_key} at version {position}, and\n  {key} {seen},\n\
             but {writer} had written {key} at version {version}, which is before {position}: {op}\n",
            process = scanned.process,
            newest_key = DisplayBytes(&newest.key),
            key = DisplayBytes(key),
            writer = write.process,
            op = write.op,
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::format::json_lines;
    use crate::check::linearizability::model::Model;
    use crate::check::report::Verdict;
    use crate::check::{Options, check_history};

    /// A history in which `a` is written at 1 and 3, `b` at 2 and 4, and `c` at 5 and deleted at 6,
    /// with a scan that returns `page`.
    fn history(page: &str) -> History {
        let writes = [("a", 1), ("b", 2), ("a", 3), ("b", 4), ("c", 5)];
        let mut text = String::new();
        for (key, version) in writes {
            text += &format!(
                "{{\"type\":\"invoke\",\"process\":1,\"op\":\"put\",\"key\":\"{key}\",\"value\":\"{version}\"}}\n\
                 {{\"type\":\"ok\",\"process\":1,\"version\":{version}}}\n"
            );
        }
        // The scan is concurrent with all writes, so each row alone is linearizable.
        let scan = r#"{"type":"invoke","process":0,"op":"scan"}"#;
        let rest = format!(
            r#"{{"type":"invoke","process":1,"op":"delete","key":"c"}}
{{"type":"ok","process":1,"deleted":true,"version":6}}
{{"type":"ok","process":0,"op":"scan","pages":[{page}]}}"#
        );
        json_lines::parse(&format!("{scan}\n{text}{rest}\n")).expect("well formed")
    }

    fn page(rows: &[(&str, u64)]) -> String {
        let row = |(key, version): &(&str, u64)| {
            format!(r#"{{"key":"{key}","value":"{version}","version":{version}}}"#)
        };
        format!("[{}]", rows.iter().map(row).collect::<Vec<_>>().join(","))
    }

    #[test]
    fn snapshot_pages_pass() {
        for rows in [
            &[("a", 1)][..],
            &[("a", 1), ("b", 2)],
            &[("a", 3), ("b", 2)],
            &[("a", 3), ("b", 4), ("c", 5)],
        ] {
            let report = check(&history(&page(rows)));
            assert_eq!(
                (report.verdict(), report.looked_at),
                (Verdict::Linearizable, 1),
                "{}",
                report.to_text()
            );
        }
    }

    #[test]
    fn a_torn_page_is_a_violation_even_if_each_row_is_linearizable() {
        // `a` was overwritten before `b` was; `b` is missing between two newer rows.
        for rows in [
            &[("a", 1), ("b", 4)][..],
            &[("a", 3), ("c", 5)],
            &[("a", 1), ("c", 5)],
        ] {
            let history = history(&page(rows));
            let report = check(&history);
            assert_eq!(report.verdict(), Verdict::NotLinearizable, "{rows:?}");
            assert!(
                report.to_text().contains("one page shows"),
                "{}",
                report.to_text()
            );
            let rows = check_history(&history, Model::Catena, &Options::default()).expect("known");
            assert_eq!(rows.verdict(), Verdict::Linearizable, "{}", rows.to_text());
        }
    }

    #[test]
    fn the_search_detects_a_row_that_was_never_written() {
        for rows in [&[("a", 2)][..], &[("z", 9)]] {
            let report = check_history(&history(&page(rows)), Model::Catena, &Options::default());
            let report = report.expect("known");
            assert_eq!(
                report.verdict(),
                Verdict::NotLinearizable,
                "{}",
                report.to_text()
            );
        }
    }
}

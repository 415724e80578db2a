//! Checks of the documentation: the protocol's rule tables, and a stated reason for each
//! dependency.

use std::collections::BTreeMap;

use crate::{assert_none, repository};

/// The protocol's safety rules. Code, checkers and alarms cite these numbers, so the tables must
/// list all of them.
const RULES: &[&str] = &[
    "C1", "C2", "C3", "C4", "C5", "C6", "L1", "L2", "L3", "L4", "L5", "S1", "S2", "R1", "R2", "R3",
    "R4", "M1", "M2", "M3", "M4", "M5", "P1", "P2", "P3", "P4", "P5", "P6",
];

#[test]
fn the_manual_has_a_row_for_every_rule() {
    assert_none(
        "The rule tables in docs/internals are incomplete:",
        &rule_table_defects(&pages("docs/internals")),
    );
}

#[test]
fn every_dependency_has_a_stated_reason() {
    let reasons = pages("docs/decisions");
    let manifest = repository::manifest("Cargo.toml");
    let dependencies = manifest["workspace"]["dependencies"]
        .as_table()
        .expect("the workspace has dependencies");
    let missing: Vec<String> = dependencies
        .keys()
        .filter(|name| !name.starts_with("catena-") && !has_a_reason(name, &reasons))
        .map(|name| format!("{name}: no row in docs/decisions/001-dependencies.md"))
        .collect();
    assert_none("A dependency has no stated reason:", &missing);
}

/// Returns the text of all pages in a directory.
fn pages(directory: &str) -> String {
    repository::files(directory, "md")
        .iter()
        .filter_map(|file| repository::text(file))
        .collect()
}

/// Returns the defects of the rule table: rules without a row, and rows whose last cell does not
/// name where the rule is asserted.
fn rule_table_defects(page: &str) -> Vec<String> {
    let mut rows: BTreeMap<&str, Vec<Vec<String>>> = BTreeMap::new();
    for cells in page.lines().filter_map(cells) {
        if let Some(rule) = RULES
            .iter()
            .find(|rule| cells.first().is_some_and(|cell| cell == **rule))
        {
            rows.entry(rule).or_default().push(cells);
        }
    }
    let mut violations = Vec::new();
    for rule in RULES {
        match rows.get(rule) {
            None => violations.push(format!("{rule}: no row has this number in its first cell")),
            Some(rows)
                if rows
                    .iter()
                    .all(|row| row.len() < 2 || row.last().is_some_and(String::is_empty)) =>
            {
                violations.push(format!(
                    "{rule}: the last cell does not say where it is asserted"
                ));
            }
            Some(_) => {}
        }
    }
    violations
}

/// Returns a table row's cells without markup, or `None` for any other line.
fn cells(line: &str) -> Option<Vec<String>> {
    let row = line.trim().strip_prefix('|')?.strip_suffix('|')?;
    let bare = |cell: &str| {
        cell.trim()
            .trim_matches(['*', '`', '_', '[', ']'])
            .to_owned()
    };
    Some(row.split('|').map(bare).collect())
}

fn has_a_reason(dependency: &str, reasons: &str) -> bool {
    reasons.lines().filter_map(cells).any(|cells| {
        cells.first().is_some_and(|first| {
            first
                .split(',')
                .any(|name| name.trim().trim_matches('`') == dependency)
        })
    })
}

#[test]
fn a_missing_rule_and_an_empty_cell_are_detected() {
    let row = |rule: &str| format!("| **{rule}** | text | `chainnode/src/replica/x.rs` |\n");
    let complete: String = RULES.iter().map(|rule| row(rule)).collect();
    assert!(rule_table_defects(&complete).is_empty());
    assert_eq!(
        rule_table_defects(&complete.replace(&row("L2"), "")).len(),
        1
    );
    assert_eq!(
        rule_table_defects(&complete.replace(&row("R3"), "| R3 | text | |\n")).len(),
        1
    );
    assert_eq!(
        rule_table_defects("L2 is only mentioned").len(),
        RULES.len()
    );
}

#[test]
fn a_reason_is_a_row_and_not_a_mention() {
    let page = "| `tonic`, `prost` | the wire |\n| x | uses sled |\n";
    assert!(has_a_reason("prost", page));
    assert!(!has_a_reason("sled", page));
}

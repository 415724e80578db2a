//! A checker of strict serializability for transactions that append to lists and read them, after
//! Elle (Kingsbury and Alvaro, VLDB 2020).
//!
//! Each element is appended once, so a read shows which transactions wrote a key, and in which
//! order. That yields the dependencies between transactions without a search, and a cycle among
//! them proves that no serial order exists. Time and memory are nearly linear in the history's size.
//!
//! | module | job |
//! |---|---|
//! | `transactions` | the recorded transactions |
//! | `format` | their events in JSON and EDN |
//! | `versions` | the order of each key's appends, the anomalies of single keys, and the dependencies |
//! | `graph` | real-time edges, and the search for short cycles |
//! | `anomaly` | names and descriptions |

mod anomaly;
pub(crate) mod format;
mod graph;
#[cfg(test)]
mod tests;
pub(crate) mod transactions;
mod versions;

use self::anomaly::Findings;
use self::transactions::{Status, Transactions};
use super::property::PropertyReport;

/// Checks that the transactions are strictly serializable.
pub(crate) fn check(history: &Transactions) -> PropertyReport {
    let mut findings = Findings::new(history);
    let mut graph = versions::dependencies(history, &mut findings);
    // A cycle without real-time edges violates even serializability, so it is reported first.
    let mut is_reported = vec![false; history.all().len()];
    let mut cycles = graph.cycles(&mut is_reported);
    graph.add_real_time(history.all());
    cycles.extend(graph.cycles(&mut is_reported));
    for cycle in &cycles {
        findings.add_cycle(cycle);
    }
    let mut report = PropertyReport::new("list-append", "committed transactions");
    let committed = history.all().iter().filter(|t| t.status == Status::Ok);
    report.looked_at = committed.count() as u64;
    findings.add_to(&mut report);
    report
}

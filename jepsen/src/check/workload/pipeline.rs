//! The pipeline checker: operations that share a connection take effect in the order sent.
//!
//! The linearizability search treats the operations of a pipeline as concurrent, and each key
//! alone. This checker builds one graph over all successful operations, with an edge wherever one
//! must take effect before another. A cycle is a violation. The edges come from:
//!
//! - the order on a connection;
//! - real time;
//! - the order of a key's values, where that is known without a search: for a counter that only
//!   rises, and for a key whose puts have unique values and are ordered by the first two rules.
//!
//! An operation with an unknown outcome constrains nothing: it may take effect after its
//! successors.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::check::history::History;
use crate::check::operation::{DisplayBytes, EventIndex, Op, Operation, Outcome, Response};
use crate::check::property::PropertyReport;

const BY_CONNECTION: &str = "on its connection";
const BY_TIME: &str = "in real time";
const BY_VALUE: &str = "by the values of its key";

/// Checks that no observation contradicts the order of a pipeline. Describes one violation at most.
#[must_use]
pub fn check(history: &History) -> PropertyReport {
    let mut report = PropertyReport::new("pipeline", "operations behind another");
    let operations = history.operations();
    let pipelines = pipelines(history);
    let mut graph = Graph(vec![Vec::new(); operations.len()]);

    let mut by_key: BTreeMap<&Bytes, Vec<usize>> = BTreeMap::new();
    for (at, operation) in operations.iter().enumerate() {
        by_key.entry(&operation.key).or_default().push(at);
    }
    let mut is_ranked = vec![false; operations.len()];
    for of_key in by_key.values() {
        let ranks = counter_ranks(operations, of_key)
            .or_else(|| register_ranks(operations, of_key, &pipelines))
            .unwrap_or_default();
        ranks.iter().for_each(|(at, _)| is_ranked[*at] = true);
        let spans = ranks.into_iter().map(|(at, rank)| (at, rank, rank));
        graph.order(spans.collect(), BY_VALUE);
    }

    let (mut newest, mut spans) = (BTreeMap::new(), Vec::new());
    for (at, operation) in operations.iter().enumerate() {
        let (Outcome::Ok(_), Some(end)) = (&operation.outcome, operation.end) else {
            continue;
        };
        spans.push((at, operation.call.get().into(), end.get().into()));
        if let Some(earlier) = newest.insert(pipelines[at], at)
            // The changes of a batch share an invocation, and have no order.
            && operations[earlier].call != operation.call
        {
            graph.0[earlier].push((at, BY_CONNECTION));
            report.looked_at += u64::from(is_ranked[at]);
        }
    }
    graph.order(spans, BY_TIME);

    if let Some(cycle) = graph.cycle() {
        report.add(describe(operations, &cycle));
    }
    report
}

/// Returns, for each operation, the invocation of the first operation of its pipeline.
fn pipelines(history: &History) -> Vec<EventIndex> {
    let mut first: BTreeMap<EventIndex, EventIndex> = BTreeMap::new();
    for (earlier, later) in history.pipelined() {
        first.insert(*later, *first.get(earlier).unwrap_or(earlier));
    }
    let calls = history.operations().iter().map(|operation| operation.call);
    calls
        .map(|call| *first.get(&call).unwrap_or(&call))
        .collect()
}

/// An operation's index, and its position in the order of its key's values. A write has an even
/// rank, and the reads of its value have the next one.
type Ranked = (usize, i128);

/// Ranks the operations of a counter that only rises. Returns `None` for any other key.
fn counter_ranks(operations: &[Operation], of_key: &[usize]) -> Option<Vec<Ranked>> {
    let mut ranks = Vec::new();
    for at in of_key.iter().copied() {
        match (&operations[at].op, &operations[at].outcome) {
            (Op::Incr { by: 1.. }, Outcome::Ok(Response::Counted { value, .. })) => {
                ranks.extend(value.map(|value| (at, 2 * i128::from(value))));
            }
            (Op::Get, Outcome::Ok(Response::Read { value, .. })) => {
                let count: i64 = match value {
                    Some(value) => std::str::from_utf8(value).ok()?.parse().ok()?,
                    None => 0,
                };
                ranks.push((at, 2 * i128::from(count) + 1));
            }
            (Op::Get | Op::Incr { by: 1.. }, _) => {}
            _ => return None,
        }
    }
    Some(ranks)
}

/// Ranks the operations of a key whose puts have unique values and never compete. Returns `None`
/// for any other key.
fn register_ranks(
    operations: &[Operation],
    of_key: &[usize],
    pipelines: &[EventIndex],
) -> Option<Vec<Ranked>> {
    let mut ranks: Vec<Ranked> = Vec::new();
    let mut written: BTreeMap<&Bytes, Option<i128>> = BTreeMap::new();
    for at in of_key.iter().copied() {
        let operation = &operations[at];
        let value = match &operation.op {
            Op::Get => continue,
            Op::Put { value } => value,
            _ => return None,
        };
        let mut rank = None;
        if matches!(operation.outcome, Outcome::Ok(_)) {
            let competes = |(earlier, _): &Ranked| {
                pipelines[*earlier] != pipelines[at]
                    && operations[*earlier].end > Some(operation.call)
            };
            if ranks.last().is_some_and(competes) {
                return None;
            }
            rank = Some(ranks.last().map_or(2, |(_, rank)| rank + 2));
            ranks.extend(rank.map(|rank| (at, rank)));
        }
        if written.insert(value, rank).is_some() {
            return None;
        }
    }
    for at in of_key.iter().copied() {
        if let Outcome::Ok(Response::Read { value, .. }) = &operations[at].outcome {
            let seen = match value {
                Some(value) => written.get(value).copied().flatten(),
                None => Some(0),
            };
            ranks.extend(seen.map(|rank| (at, rank + 1)));
        }
    }
    Some(ranks)
}

/// A node, and the reason for an edge.
type Edge = (usize, &'static str);

/// The successors of each node. The first nodes are the operations; [`Graph::order`] adds others.
struct Graph(Vec<Vec<Edge>>);

impl Graph {
    /// Orders each `(node, from, to)` before all whose `from` is above its `to`. A chain of extra
    /// nodes, one for each `to`, keeps the number of edges linear.
    fn order(&mut self, mut spans: Vec<(usize, i128, i128)>, why: &'static str) {
        spans.sort_by_key(|(_, _, to)| *to);
        let chain = self.0.len();
        self.0.resize(chain + spans.len(), Vec::new());
        for (at, (node, from, _)) in spans.iter().enumerate() {
            self.0[*node].push((chain + at, why));
            if at > 0 {
                self.0[chain + at - 1].push((chain + at, why));
            }
            let before = spans.partition_point(|(_, _, to)| to < from);
            if before > 0 {
                self.0[chain + before - 1].push((*node, why));
            }
        }
    }

    /// Returns a short cycle, as each node with the reason for its edge to the next.
    fn cycle(&self) -> Option<Vec<Edge>> {
        let start = self.node_on_a_cycle()?;
        let mut reached_from: BTreeMap<usize, Edge> = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while !reached_from.contains_key(&start) {
            let node = queue.pop_front()?;
            for (next, why) in &self.0[node] {
                reached_from.entry(*next).or_insert_with(|| {
                    queue.push_back(*next);
                    (node, why)
                });
            }
        }
        let mut cycle = vec![reached_from[&start]];
        while let Some((node, _)) = cycle.last().filter(|(node, _)| *node != start) {
            cycle.push(reached_from[node]);
        }
        cycle.reverse();
        Some(cycle)
    }

    /// Searches depth first, without recursion, for an edge back to a node on the current path.
    fn node_on_a_cycle(&self) -> Option<usize> {
        let mut edges_followed = vec![0; self.0.len()];
        let mut is_on_path = vec![false; self.0.len()];
        for root in 0..self.0.len() {
            let mut path = vec![root];
            while let Some(node) = path.last().copied() {
                let next = self.0[node].get(edges_followed[node]);
                is_on_path[node] = next.is_some();
                match next {
                    Some((next, _)) if is_on_path[*next] => return Some(*next),
                    Some((next, _)) => {
                        edges_followed[node] += 1;
                        path.push(*next);
                    }
                    None => drop(path.pop()),
                }
            }
        }
        None
    }
}

fn describe(operations: &[Operation], cycle: &[Edge]) -> String {
    let mut text = String::from(
        "each of these operations must take effect before the next, and the last before the first\n",
    );
    for (node, why) in cycle {
        if let Some(operation) = operations.get(*node)
            && let Outcome::Ok(response) = &operation.outcome
        {
            let (process, op, key) = (operation.process, &operation.op, &operation.key);
            let key = DisplayBytes(key);
            text += &format!("  {process}  {key}: {op}  {response}  (precedes the next {why})\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::check::format::json_lines;
    use crate::check::linearizability::model::Model;
    use crate::check::report::Verdict::{self, Linearizable, NotLinearizable, Undecided};
    use crate::check::{Options, check_history};

    /// Returns the invocations and the completions of a pipeline whose processes count from
    /// `first`. A step is `put KEY VALUE [OUTCOME]`, `get KEY [VALUE]` or `incr KEY SUM`.
    fn pipeline(first: u64, steps: &str) -> [String; 2] {
        let (mut calls, mut ends) = (String::new(), String::new());
        for (process, step) in (first..).zip(steps.split(", ")) {
            let words: Vec<&str> = step.split(' ').collect();
            let (op, key, value) = (words[0], words[1], words.get(2));
            let behind = (process > first).then(|| process - 1);
            let call = json!({
                "type": "invoke", "process": process, "op": op, "key": key, "behind": behind,
                "value": if op == "put" { json!(value) } else { Value::Null },
            });
            let outcome = words.get(3).unwrap_or(&"ok");
            let end = json!({ "type": outcome, "process": process, "value": value });
            calls += &format!("{call}\n");
            ends += &format!("{end}\n");
        }
        [calls, ends]
    }

    /// Checks a history in which every key is linearizable, so that only this checker can object.
    fn report(parts: &[&str]) -> PropertyReport {
        let history = json_lines::parse(&parts.concat()).expect("well formed");
        let keys = check_history(&history, Model::Catena, &Options::default()).expect("known");
        assert_eq!(keys.verdict(), Linearizable, "{}", keys.to_text());
        check(&history)
    }

    fn concurrent(one: &str, other: &str) -> Verdict {
        let ([calls, ends], [other_calls, other_ends]) = (pipeline(0, one), pipeline(10, other));
        report(&[&calls, &other_calls, &other_ends, &ends]).verdict()
    }

    fn sequential(one: &str, other: &str) -> Verdict {
        report(&[&pipeline(0, one).concat(), &pipeline(10, other).concat()]).verdict()
    }

    #[test]
    fn a_read_sees_the_writes_before_it_and_none_behind_it() {
        for (steps, verdict) in [
            ("get a, put a x, get a x, put a y, get a y", Linearizable),
            ("put a x, get a", NotLinearizable),
            ("get a x, put a x", NotLinearizable),
            ("put a x, put a y, get a x", NotLinearizable),
            ("put a x, put b y fail, get a", NotLinearizable),
            ("incr n 1, get n 1, incr n 2", Linearizable),
            ("incr n 2, incr n 1", NotLinearizable),
            ("incr n 1, get n", NotLinearizable),
        ] {
            assert_eq!(concurrent(steps, "get other"), verdict, "{steps}");
        }
    }

    #[test]
    fn the_last_write_of_a_pipeline_wins() {
        assert_eq!(sequential("put a x, put a y", "get a y"), Linearizable);
        assert_eq!(sequential("put a x, put a y", "get a x"), NotLinearizable);
    }

    #[test]
    fn another_connection_sees_writes_to_different_keys_in_order() {
        let writes = "put a x, put b y";
        assert_eq!(concurrent(writes, "get b, get a x"), Linearizable);
        assert_eq!(concurrent(writes, "get a, get b y"), Linearizable);
        assert_eq!(concurrent(writes, "get b y, get a"), NotLinearizable);
    }

    #[test]
    fn a_write_with_an_unknown_outcome_may_be_late() {
        let writes = "put a x info, put a y, put b z";
        assert_eq!(sequential(writes, "get a y, get a x"), Linearizable);
    }

    #[test]
    fn writes_of_competing_connections_may_have_either_order() {
        let steps = "put a x, get a x, put b z, get b z";
        assert_eq!(concurrent(steps, "put a y"), Linearizable);
    }

    #[test]
    fn a_history_without_pipelines_is_undecided() {
        assert_eq!(sequential("put a x", "get a x"), Undecided);
    }

    #[test]
    fn a_violation_shows_only_the_operations_of_its_cycle() {
        let text = report(&[&pipeline(0, "put c z, put a x, get a").concat()]).to_text();
        let shown: Vec<&str> = text.lines().filter(|line| line.contains(": ")).collect();
        let expected = [
            r#"  p1  "a": put "x"  ok  (precedes the next on its connection)"#,
            r#"  p2  "a": get  absent  (precedes the next by the values of its key)"#,
        ];
        assert_eq!(shown.len(), 2, "{text}");
        assert!(expected.iter().all(|line| shown.contains(line)), "{text}");
    }
}

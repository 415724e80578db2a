//! The lock checker: one holder at a time, with a constant token above those of earlier holders.
//!
//! A holder cannot know the instant at which it loses a lock, so the checker uses only what was
//! observed. A *tenure* had begun when its `acquire` completed, and lasted beyond the invocation of
//! every operation that found the lock held. Wherever that puts one tenure before another, its
//! token must be lower; two tenures that are each before the other overlap.
//!
//! Locks fail when a holder pauses. A history therefore passes only if it has a *takeover*: a
//! holder is paused beyond its TTL, another acquires the lock meanwhile, and the fence refuses the
//! first.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::check::history::History;
use crate::check::operation::{DisplayBytes, EventIndex, Process};
use crate::check::property::PropertyReport;

catena_proto::named! {
    /// An operation on a lock.
    pub enum LockOp {
        /// Waits until the process is the holder.
        Acquire = "acquire",
        /// Checks locally whether the lock is still held.
        Held = "held",
        /// Uses a resource that accepts only the current holder.
        Fence = "fence",
        /// Stops the holder, including its renewals, and then checks like `Held`.
        Pause = "pause",
        /// Gives up the lock.
        Release = "release",
    }
}

/// The response to an operation on a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockResponse {
    /// The fencing token that the process has.
    pub(crate) token: u64,
    /// True if the operation found the lock held.
    pub(crate) is_held: bool,
}

/// One operation on a lock in a history.
#[derive(Clone, Debug)]
pub(crate) struct LockOperation {
    pub(in crate::check) process: Process,
    pub(in crate::check) key: Bytes,
    pub(in crate::check) op: LockOp,
    /// The TTL of an `acquire`.
    pub(in crate::check) ttl_ms: Option<u64>,
    pub(in crate::check) call: EventIndex,
    pub(in crate::check) call_time_ns: Option<u64>,
    pub(in crate::check) end_time_ns: Option<u64>,
    /// The position of the completion and the response, if the operation succeeded.
    pub(in crate::check) end: Option<(EventIndex, LockResponse)>,
}

/// The observations of one successful `acquire`.
#[derive(Debug)]
struct Tenure {
    process: Process,
    token: u64,
    ttl_ms: Option<u64>,
    /// An event by which the tenure had begun.
    begun_by: EventIndex,
    /// The last event that the tenure is known to have outlasted.
    held_after: EventIndex,
    /// True once the holder has seen the lock lost.
    is_lost: bool,
    /// The start and end of the latest pause beyond the TTL.
    pause: Option<(EventIndex, EventIndex)>,
    /// True if the fence refused the holder after `pause`.
    is_fenced: bool,
}

/// Checks every lock of a history. It is undecided if it has no takeover.
#[must_use]
pub fn check(history: &History) -> PropertyReport {
    let mut report = PropertyReport::new("lock", "takeovers from a holder paused beyond its TTL");
    let mut locks: BTreeMap<&Bytes, Vec<&LockOperation>> = BTreeMap::new();
    for operation in history.lock_operations() {
        locks.entry(&operation.key).or_default().push(operation);
    }
    for (key, operations) in locks {
        let mut violations = Vec::new();
        let mut tenures = tenures(&operations, &mut violations);
        report.looked_at += takeovers(&mut tenures);
        check_order(&mut tenures, &mut violations);
        for violation in violations {
            report.add(format!("lock {}: {violation}\n", DisplayBytes(key)));
        }
    }
    report
}

/// Groups the operations of one lock into tenures, and checks each tenure alone.
fn tenures(operations: &[&LockOperation], violations: &mut Vec<String>) -> Vec<Tenure> {
    let (mut tenures, mut latest) = (Vec::new(), BTreeMap::new());
    for operation in operations {
        let (process, op) = (operation.process, operation.op);
        let Some((end, LockResponse { token, is_held })) = operation.end else {
            continue;
        };
        if op == LockOp::Acquire {
            latest.insert(process, tenures.len());
            tenures.push(Tenure {
                process,
                token,
                ttl_ms: operation.ttl_ms,
                begun_by: end,
                held_after: operation.call,
                is_lost: false,
                pause: None,
                is_fenced: false,
            });
            continue;
        }
        let Some(tenure) = latest.get(&process).map(|at| &mut tenures[*at]) else {
            violations.push(format!("{process} completed `{op}` without an `acquire`"));
            continue;
        };
        if token != tenure.token {
            let first = tenure.token;
            violations.push(format!(
                "the token of {process} changed from {first} to {token}"
            ));
        }
        if op == LockOp::Pause && outlasts(operation, tenure.ttl_ms) == Some(true) {
            tenure.pause = Some((operation.call, end));
        }
        if is_held {
            tenure.held_after = operation.call;
        }
        // The fence may still accept a holder that has given up, until another takes over.
        if op == LockOp::Fence {
            tenure.is_fenced |= !is_held && tenure.pause.is_some();
        } else if tenure.is_lost && is_held {
            violations.push(format!(
                "{process} lost token {token}, and then held it again"
            ));
        } else {
            tenure.is_lost = !is_held;
        }
    }
    tenures
}

/// Returns true if an operation took longer than `ttl_ms`, or `None` if that is not recorded.
fn outlasts(operation: &LockOperation, ttl_ms: Option<u64>) -> Option<bool> {
    let took_ns = operation
        .end_time_ns?
        .checked_sub(operation.call_time_ns?)?;
    Some(took_ns / 1_000_000 >= ttl_ms?)
}

fn takeovers(tenures: &mut [Tenure]) -> u64 {
    tenures.sort_by_key(|tenure| tenure.begun_by);
    let is_taken_over = |(from, to): &(EventIndex, EventIndex)| {
        let next = tenures.partition_point(|other| other.begun_by < *from);
        tenures.get(next).is_some_and(|next| next.begun_by < *to)
    };
    let fenced = tenures.iter().filter(|tenure| tenure.is_fenced);
    fenced
        .filter_map(|tenure| tenure.pause)
        .filter(is_taken_over)
        .count() as u64
}

/// Checks that no tenure lasted beyond the start of one with a token at least as high.
fn check_order(tenures: &mut [Tenure], violations: &mut Vec<String>) {
    tenures.sort_by_key(|tenure| std::cmp::Reverse(tenure.token));
    for pair in tenures
        .windows(2)
        .filter(|pair| pair[0].token == pair[1].token)
    {
        let (one, other, token) = (pair[0].process, pair[1].process, pair[0].token);
        violations.push(format!("{one} and {other} both acquired token {token}"));
    }
    // The first to begin among the tenures with higher tokens.
    let mut first: Option<&Tenure> = None;
    for tenure in tenures.iter() {
        if let Some(higher) = first.filter(|other| other.begun_by < tenure.held_after) {
            let when = if tenure.begun_by < higher.begun_by.max(higher.held_after) {
                "while"
            } else {
                "after"
            };
            violations.push(format!(
                "{} held token {} {when} {} held token {}",
                tenure.process, tenure.token, higher.process, higher.token
            ));
        }
        if first.is_none_or(|first| tenure.begun_by < first.begun_by) {
            first = Some(tenure);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::format::json_lines;
    use crate::check::format::json_lock::{lock_end_line, lock_invoke_line};
    use crate::check::report::Verdict;

    /// Checks a history of steps that are 100 ms apart, with a TTL of 250 ms. `P OP` is an
    /// invocation, `P OP TOKEN [lost]` its completion, and `P OP! TOKEN [lost]` is both.
    fn report(steps: &str) -> PropertyReport {
        let mut lines = Vec::new();
        for (at, step) in (0..).zip(steps.split(", ")) {
            let words: Vec<&str> = step.split(' ').collect();
            let process = Process::new(words[0].parse().expect("a process"));
            let op = words[1].trim_end_matches('!').parse().expect("an op");
            let time = at * 100_000_000;
            if words.len() == 2 || words[1].ends_with('!') {
                lines.push(lock_invoke_line(process, b"l", op, 250, time));
            }
            if let Some(token) = words.get(2) {
                let (token, is_held) = (token.parse().expect("a token"), words.len() == 3);
                let response = LockResponse { token, is_held };
                lines.push(lock_end_line(process, op, Ok(response), time));
            }
        }
        check(&json_lines::parse(&lines.join("\n")).expect("well formed"))
    }

    const PAUSED: &str = "0 acquire! 5, 0 pause, 1 acquire! 8, 1 held! 8, 0 pause 5 lost";

    #[test]
    fn a_takeover_from_a_paused_holder_passes() {
        let report = report(&format!("{PAUSED}, 0 fence! 5 lost, 1 release! 8"));
        assert_eq!(
            (report.verdict(), report.looked_at),
            (Verdict::Linearizable, 1)
        );
    }

    #[test]
    fn a_history_without_a_complete_takeover_is_undecided() {
        for steps in [
            // No pause, no other holder, a pause within the TTL, and no use of the fence.
            "0 acquire! 5, 0 release! 5, 1 acquire! 8, 1 fence! 8",
            "0 acquire! 5, 0 pause, 1 acquire, 2 acquire, 0 pause 5 lost, 0 fence! 5 lost",
            "0 acquire! 5, 0 pause, 1 acquire! 8, 0 pause 5 lost, 0 fence! 5 lost",
            PAUSED,
        ] {
            assert_eq!(report(steps).verdict(), Verdict::Undecided, "{steps}");
        }
    }

    #[test]
    fn late_responses_are_not_violations() {
        for steps in [
            "0 acquire, 1 acquire! 8, 1 held! 8, 0 acquire 5, 0 held! 5 lost",
            "0 acquire! 5, 0 fence, 1 acquire! 8, 0 fence 5",
            "0 acquire! 5, 0 held! 5 lost, 0 fence! 5, 1 acquire! 8",
        ] {
            assert_eq!(report(steps).breaches, [""; 0], "{steps}");
        }
    }

    #[test]
    fn each_broken_guarantee_is_a_violation() {
        let stale_write = format!("{PAUSED}, 0 fence! 5");
        for (steps, expected) in [
            (
                "0 acquire! 5, 1 acquire! 8, 0 held! 5",
                "p0 held token 5 while p1 held token 8",
            ),
            (
                "0 acquire! 8, 1 acquire! 5, 0 held! 8",
                "p1 held token 5 while p0 held token 8",
            ),
            (
                "0 acquire! 5, 1 acquire! 8, 0 release! 5",
                "p0 held token 5 while p1",
            ),
            (&stale_write, "p0 held token 5 while p1"),
            (
                "0 acquire! 8, 0 release! 8, 1 acquire! 5",
                "p1 held token 5 after p0",
            ),
            // The second holder has waited since before the first one's tenure.
            (
                "1 acquire, 0 acquire! 8, 1 acquire 5, 1 held! 5",
                "p1 held token 5 after p0",
            ),
            (
                "0 acquire! 5, 0 release! 5, 1 acquire! 5",
                "both acquired token 5",
            ),
            ("0 acquire! 5, 0 held! 6", "changed from 5 to 6"),
            ("0 acquire! 5, 0 held! 5 lost, 0 held! 5", "held it again"),
            ("0 held! 5", "without an `acquire`"),
        ] {
            let report = report(steps);
            assert_eq!(report.verdict(), Verdict::NotLinearizable, "{steps}");
            assert!(report.to_text().contains(expected), "{}", report.to_text());
        }
    }
}

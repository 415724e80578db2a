//! Swimlane charts on a common time axis: the state of each process, and the faults.

use std::collections::BTreeMap;
use std::time::Duration;

use super::canvas::{Canvas, LEFT, clock};
use crate::live::summary::{FaultRecord, Summary};
use crate::live::testbed::Member;
use crate::live::timeline::Slot;

/// Height of a lane, including the gap below it.
const LANE: f64 = 20.0;
/// Height of a bar within a lane.
const BAR: f64 = 13.0;
const TOP: f64 = 6.0;

/// The CSS class and label of each state, in the order of `MemberState`.
pub(super) const STATES: [(&str, &str); 4] = [
    ("serves", "serves"),
    ("spare", "spare"),
    ("waits", "up, not serving"),
    ("silent", "no response"),
];

/// Draws one lane for each process.
pub(super) fn members(summary: &Summary) -> String {
    let bottom = TOP + LANE * summary.members.len() as f64;
    let mut canvas = Canvas::new(summary, bottom + 26.0);
    canvas.bands(&summary.faults, TOP, bottom);
    for (at, member) in summary.members.iter().enumerate() {
        let y = TOP + LANE * at as f64 + (LANE - BAR) / 2.0;
        canvas.text(LEFT - 8.0, y + BAR - 2.0, "name end", &member.to_string());
        for (from, to, state) in spans(summary, *member) {
            let (class, label) = STATES[state];
            let title = format!("{member}: {label}, {} to {}", clock(from), clock(to));
            canvas.bar((from, to), (y, BAR), class, &title);
        }
    }
    canvas.time_axis(bottom + 2.0);
    canvas.finish("State of each process over time")
}

/// Returns a member's periods of constant state. Within a slot, the worst state counts.
fn spans(summary: &Summary, member: Member) -> Vec<(Duration, Duration, usize)> {
    let worst = |slot: &Slot| {
        slot.members
            .get(&member)?
            .iter()
            .rposition(|seen| *seen > 0)
    };
    let mut spans: Vec<(Duration, Duration, usize)> = Vec::new();
    for (index, slot) in summary.record.slots.iter().enumerate() {
        let from = summary.record.slot * u32::try_from(index).unwrap_or(u32::MAX);
        let to = from + summary.record.slot;
        // Early slots are shorter than the probe interval, so carry the last state forward.
        let state = worst(slot).or(spans.last().map(|last| last.2));
        match (spans.last_mut(), state) {
            (Some(last), Some(state)) if last.2 == state => last.1 = to,
            (_, Some(state)) => spans.push((from, to, state)),
            (_, None) => {}
        }
    }
    spans
}

/// Draws one lane for each kind of fault.
pub(super) fn faults(summary: &Summary) -> String {
    let mut kinds: BTreeMap<&str, Vec<&FaultRecord>> = BTreeMap::new();
    for fault in summary
        .faults
        .iter()
        .filter(|fault| fault.trouble.is_none())
    {
        kinds.entry(&fault.kind).or_default().push(fault);
    }
    let bottom = TOP + LANE * kinds.len() as f64;
    let mut canvas = Canvas::new(summary, bottom + 26.0);
    for (at, (kind, faults)) in kinds.into_iter().enumerate() {
        let y = TOP + LANE * at as f64 + (LANE - BAR) / 2.0;
        canvas.text(LEFT - 8.0, y + BAR - 2.0, "name end", kind);
        for fault in faults {
            let to = fault.to.unwrap_or(summary.length);
            let title = format!("{}, {} to {}", fault.text, clock(fault.from), clock(to));
            canvas.bar((fault.from, to), (y, BAR), "fault", &title);
        }
    }
    canvas.time_axis(bottom + 2.0);
    canvas.finish("Faults by kind")
}

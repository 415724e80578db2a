//! Checks that queues lose, duplicate, invent and reorder no item.
//!
//! Items are unique, and every queue is drained at the end. A pop with an unknown outcome explains
//! one missing item, if it began before anything overtook that item. It also explains one late item,
//! which a listener has put back for a closed connection. A move explains neither, because its item
//! must be found in the target list, in order.
//!
//! A push with an unknown outcome may take effect at any later time, but only once and atomically. So
//! if one of its items appears, the others must too.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::property::PropertyReport;

/// The start of a record's line in a history.
const LINE_START: &str = r#"{"type":"queue","record":"#;
const REORDERED: &str = "reordered: a later item or an empty reply came first";
const SEPARATED: &str = "separated: it does not follow the previous item of its push";

/// A request that took effect, or may have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) queue: String,
    pub(crate) action: Action,
    /// Nanoseconds since the start of the run.
    pub(crate) began: u64,
    /// The time of the reply, or `None` if the outcome is unknown.
    pub(crate) ended: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    /// The items of one command, in the order in which they must leave the queue.
    Push(Vec<String>),
    /// A pop or a move, with the item that it returned.
    Take(Option<String>),
    /// The final contents of the list to which all of the queue's items were moved.
    Moved(Vec<String>),
}

impl Record {
    pub(crate) fn to_line(&self) -> String {
        format!("{LINE_START}{}}}", serde_json::json!(self))
    }

    /// Returns the records among the lines of a history.
    pub(crate) fn parse_all(text: &str) -> serde_json::Result<Vec<Self>> {
        let records = text
            .lines()
            .filter_map(|line| line.strip_prefix(LINE_START));
        records
            .map(|record| serde_json::from_str(record.strip_suffix('}').unwrap_or(record)))
            .collect()
    }
}

/// A push of one or more items.
#[derive(Clone, Copy)]
struct Push<'a> {
    items: &'a [String],
    began: u64,
    ended: Option<u64>,
}

/// The history of one queue.
#[derive(Default)]
struct Queue<'a> {
    pushes: Vec<Push<'a>>,
    /// The push of each item, and the item's position in it.
    origins: BTreeMap<&'a str, (Push<'a>, usize)>,
    /// The item, start and end of each take that has a reply.
    takes: Vec<(Option<&'a str>, u64, u64)>,
    /// The start of each take with an unknown outcome.
    unknown_takes: Vec<u64>,
    moved: Option<&'a [String]>,
}

/// Checks all queues, and returns their number with the report.
pub(crate) fn check(records: &[Record]) -> (PropertyReport, usize) {
    let mut report = PropertyReport::new("resp-queue", "delivered items");
    let mut queues: BTreeMap<&str, Queue<'_>> = BTreeMap::new();
    for record in records {
        let queue = queues.entry(&record.queue).or_default();
        match (&record.action, record.ended) {
            (Action::Push(items), ended) => queue.add_push(Push {
                items,
                began: record.began,
                ended,
            }),
            (Action::Take(item), Some(ended)) => {
                report.looked_at += u64::from(item.is_some());
                queue.takes.push((item.as_deref(), record.began, ended));
            }
            (Action::Take(_), None) => queue.unknown_takes.push(record.began),
            (Action::Moved(items), _) => queue.moved = Some(items),
        }
    }
    for (name, queue) in &queues {
        let mut add = |item: &str, fault: &str| report.add(format!("{name}: {item} was {fault}\n"));
        queue.check_takes(&mut add);
        queue.check_target(&mut add);
    }
    (report, queues.len())
}

impl<'a> Queue<'a> {
    fn add_push(&mut self, push: Push<'a>) {
        self.pushes.push(push);
        for (position, item) in push.items.iter().enumerate() {
            self.origins.insert(item, (push, position));
        }
    }

    fn check_takes(&self, add: &mut impl FnMut(&str, &str)) {
        let mut taken = BTreeMap::new();
        // Each pair says that all items pushed before the first time were gone by the second.
        let mut drained = Vec::new();
        for &(item, began, ended) in &self.takes {
            let Some(item) = item else {
                drained.push((began, ended));
                continue;
            };
            match self.origins.get(item) {
                Some((push, _)) if push.began <= ended => drained.push((push.began, ended)),
                _ => add(item, "invented: no push precedes its delivery"),
            }
            if taken.contains_key(item) {
                add(item, "duplicated: it was delivered twice");
            }
            taken.entry(item).or_insert((began, ended));
        }
        drained.sort_unstable();
        let mut earliest = u64::MAX;
        for (_, gone_by) in drained.iter_mut().rev() {
            earliest = earliest.min(*gone_by);
            *gone_by = earliest;
        }
        let mut missing = Vec::new();
        for push in &self.pushes {
            // A delivery shows that a push has taken effect, even if it got no reply.
            let deliveries = push.items.iter().filter_map(|item| taken.get(&**item));
            let Some(pushed) = deliveries.map(|(_, ended)| *ended).chain(push.ended).min() else {
                continue;
            };
            let later = drained.get(drained.partition_point(|(before, _)| *before <= pushed));
            let mut gone_by = later.map_or(u64::MAX, |(_, gone_by)| *gone_by);
            for item in push.items.iter().rev() {
                match taken.get(&**item) {
                    Some(&(began, ended)) if began <= gone_by => gone_by = gone_by.min(ended),
                    Some(_) if self.moved.is_some() => add(item, REORDERED),
                    Some(_) => missing.push((gone_by, item, REORDERED)),
                    None => missing.push((gone_by, item, "lost: no request can have taken it")),
                }
            }
        }
        let mut unknown = self.unknown_takes.clone();
        missing.sort_unstable();
        unknown.sort_unstable();
        let mut unknown = unknown.into_iter().peekable();
        for (gone_by, item, fault) in missing {
            if unknown.next_if(|began| *began <= gone_by).is_none() {
                add(item, fault);
            }
        }
    }

    fn check_target(&self, add: &mut impl FnMut(&str, &str)) {
        let Some(moved) = self.moved else { return };
        let (mut found, mut latest_push) = (BTreeSet::new(), 0);
        for (index, item) in moved.iter().enumerate() {
            let Some(&(push, position)) = self.origins.get(item.as_str()) else {
                add(item, "invented: the target list has it without a push");
                continue;
            };
            if !found.insert(item.as_str()) {
                add(item, "duplicated: the target list has it twice");
            } else if push.ended.is_some_and(|ended| ended < latest_push) {
                add(
                    item,
                    "reordered: it follows a later item in the target list",
                );
            } else if position > 0 && moved[..index].last() != push.items.get(position - 1) {
                add(item, SEPARATED);
            }
            latest_push = latest_push.max(push.began);
        }
        let has_landed = |push: &&Push<'_>| {
            push.ended.is_some() || push.items.iter().any(|item| found.contains(&**item))
        };
        let landed = self.pushes.iter().filter(has_landed);
        let pushed = landed.flat_map(|push| push.items).map(String::as_str);
        let taken = self.takes.iter().filter_map(|(item, ..)| *item);
        for item in pushed
            .chain(taken)
            .collect::<BTreeSet<_>>()
            .difference(&found)
        {
            add(item, "lost: the target list lacks it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks consecutive steps: `+ab` pushes two items, `-a` takes, `-` finds nothing, and `=ab` is
    /// the target list. A step with `?` has an unknown outcome, and one with `~` overlaps the next.
    fn faults(steps: &str) -> Vec<String> {
        let line = |(time, step): (u64, &str)| {
            let items = step[1..].trim_end_matches(['?', '~']).to_owned();
            let letters = items.chars().map(String::from).collect();
            let action = match &step[..1] {
                "+" => Action::Push(letters),
                "-" => Action::Take(Some(items).filter(|item| !item.is_empty())),
                _ => Action::Moved(letters),
            };
            let (began, duration) = (10 * time, if step.ends_with('~') { 15 } else { 5 });
            let ended = (!step.ends_with('?')).then_some(began + duration);
            Record {
                queue: "q".into(),
                action,
                began,
                ended,
            }
            .to_line()
                + "\n"
        };
        let text: String = (0..).zip(steps.split(' ')).map(line).collect();
        check(&Record::parse_all(&text).expect("well formed"))
            .0
            .breaches
    }

    #[test]
    fn concurrency_and_unknown_outcomes_are_no_faults() {
        for steps in [
            "+a +b -a -b - =ab",
            "+a~ +b -b -a =ba",
            "+a +b -b~ -a",
            "-a~ +a",
            "+a? +b -b -",
            "+a? +b -b - -a",
            "+a +b -? -b - =ab",
            "+a +b -? -b -a",
            "+ab +c -a -b -c - =abc",
            "+ab -b~ -a",
            "+ab~ +c -c -a -b =cab",
            "+ab? +c -c -",
            "+ab? +c -c - -a -b - =cab",
            "+abc? -? -b -? -",
            "+ab -? -b -a",
        ] {
            assert_eq!(faults(steps), [""; 0], "{steps}");
        }
    }

    #[test]
    fn lost_duplicated_invented_and_reordered_items_are_found() {
        for (steps, fault) in [
            ("+a -", "a was lost"),
            ("+a +b -? -", "b was lost"),
            ("+a +b -b -?", "a was lost"),
            ("+a -? - =", "a was lost"),
            ("+a? -a =", "a was lost"),
            ("+a -a -a", "a was duplicated"),
            ("+a -a =aa", "a was duplicated"),
            ("-a", "a was invented"),
            ("-a +a", "a was invented"),
            ("-? =a", "a was invented"),
            ("+a +b -b -a", "a was reordered"),
            ("+a +b -b -? -a", "a was reordered"),
            ("+a +b -? -b -a =ab", "a was reordered"),
            ("+a - -a", "a was reordered"),
            ("+a +b -? -? =ba", "a was reordered"),
        ] {
            assert_only_fault(steps, fault);
        }
    }

    #[test]
    fn a_push_takes_effect_once_and_atomically_with_or_without_a_reply() {
        for (steps, fault) in [
            ("+ab -a -", "b was lost"),
            ("+ab? -a -", "b was lost"),
            ("+ab? -b -", "a was lost"),
            ("+ab? -b -?", "a was lost"),
            ("+abc? -a -? -", "c was lost"),
            ("+ab? -? =a", "b was lost"),
            ("+ab? -a -b -a", "a was duplicated"),
            ("+ab -b -a", "a was reordered"),
            ("+ab? -a - -b", "b was reordered"),
            ("+ab~ +c -? -? -? =acb", "b was separated"),
            ("+ab -? -? =ba", "b was separated"),
        ] {
            assert_only_fault(steps, fault);
        }
    }

    #[test]
    fn a_pop_without_a_reply_explains_no_second_delivery() {
        assert_only_fault("+a -? -a -a", "a was duplicated");
        assert_only_fault("+a -a -? -a", "a was duplicated");
    }

    #[track_caller]
    fn assert_only_fault(steps: &str, fault: &str) {
        let faults = faults(steps);
        assert!(
            matches!(&faults[..], [only] if only.contains(fault)),
            "{steps}: {faults:?}"
        );
    }
}

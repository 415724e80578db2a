//! One key's operations, indexed for the search.
//!
//! - *Certain* operations have a return. They are numbered in return order, so the first unplaced
//!   one is the *bound*: only operations invoked before its return can be placed next.
//! - *Optional* operations have no return. Each may be placed at any time after its call, or never.
//! - Operations with the same action form a *class*. Of those that can be placed now, only one has
//!   to be tried: the certain one that returns first or, if there is none, the optional one with
//!   the earliest call. Any order that uses another one first stays valid when the two are swapped.
//! - A *slot* is a certain operation's bit in a mask; overlapping operations never share one. Every
//!   operation invoked after the bound is unplaced, and every one that returned before it is
//!   placed. The bound and a mask of the unplaced operations in between therefore identify the
//!   placed set in a few words, however long the history is.

use std::collections::BTreeSet;

use super::key_state::Action;
use super::model::KeyOp;
use crate::check::fixed_map::FixedMap;

/// An operation that took effect between its call and its return.
#[derive(Clone, Copy, Debug)]
pub(in crate::check) struct Certain {
    pub(in crate::check) action: Action,
    pub(in crate::check) class: u32,
    pub(in crate::check) call: u32,
    pub(in crate::check) ret: u32,
    pub(in crate::check) slot: u32,
}

/// The operations with the same action.
#[derive(Clone, Debug)]
pub(in crate::check) struct Class {
    pub(in crate::check) action: Action,
    /// The indices of the class's operations with a known outcome, in call order.
    pub(in crate::check) certain: Vec<u32>,
    /// The invocation event of each of the class's operations with an unknown outcome, in ascending
    /// order.
    pub(in crate::check) optional: Vec<u32>,
}

/// One key's operations, indexed by return order, call order, version and class.
#[derive(Clone, Debug)]
pub(in crate::check) struct Timeline {
    /// The operations with a known outcome, in return order.
    pub(in crate::check) certain: Vec<Certain>,
    /// The indices into `certain`, in call order.
    pub(in crate::check) by_call: Vec<u32>,
    /// The indices into `certain` of the operations that report a version, in version order, with
    /// writes before observations.
    pub(in crate::check) by_version: Vec<u32>,
    /// The groups of operations that have the same action.
    pub(in crate::check) classes: Vec<Class>,
    /// The indices of the classes that have operations with an unknown outcome.
    pub(in crate::check) optional_classes: Vec<u32>,
    /// The number of 64-bit words in a bit mask that has one bit for each concurrent operation.
    pub(in crate::check) mask_words: usize,
}

impl Timeline {
    /// Indexes `ops`, whose call and return events must all be distinct.
    pub(in crate::check) fn new(ops: &[KeyOp]) -> Self {
        let mut class_of: FixedMap<Action, u32> = FixedMap::default();
        let mut classes: Vec<Class> = Vec::new();
        let mut certain: Vec<Certain> = Vec::new();
        let mut by_call: Vec<&KeyOp> = ops.iter().collect();
        by_call.sort_by_key(|op| op.call);
        for op in by_call {
            let class = *class_of.entry(op.action).or_insert_with(|| {
                classes.push(Class {
                    action: op.action,
                    certain: Vec::new(),
                    optional: Vec::new(),
                });
                // Event indices have 32 bits (`history::EVENTS_MAX`), so counts fit too.
                classes.len() as u32 - 1
            });
            match op.ret {
                Some(ret) => {
                    certain.push(Certain {
                        action: op.action,
                        class,
                        call: op.call,
                        ret,
                        slot: 0,
                    });
                }
                None => classes[class as usize].optional.push(op.call),
            }
        }
        certain.sort_by_key(|op| op.ret);
        let mut by_call: Vec<u32> = (0..certain.len() as u32).collect();
        by_call.sort_by_key(|id| certain[*id as usize].call);
        let slots = assign_slots(&mut certain, &by_call);
        for id in &by_call {
            classes[certain[*id as usize].class as usize]
                .certain
                .push(*id);
        }
        let mut by_version: Vec<u32> = by_call
            .iter()
            .copied()
            .filter(|id| certain[*id as usize].action.reported_version().is_some())
            .collect();
        by_version.sort_by_key(|id| {
            let action = certain[*id as usize].action;
            (action.reported_version(), action.is_observation())
        });
        let optional_classes = (0..classes.len() as u32)
            .filter(|class| !classes[*class as usize].optional.is_empty())
            .collect();
        Self {
            certain,
            by_call,
            by_version,
            classes,
            optional_classes,
            mask_words: slots.div_ceil(64),
        }
    }
}

/// Gives each operation the lowest mask bit (slot) that no overlapping operation has. Returns the
/// number of slots.
fn assign_slots(certain: &mut [Certain], by_call: &[u32]) -> usize {
    let mut free: BTreeSet<u32> = BTreeSet::new();
    let mut slots = 0;
    let mut returned = 0;
    for id in by_call {
        let call = certain[*id as usize].call;
        while certain[returned].ret < call {
            free.insert(certain[returned].slot);
            returned += 1;
        }
        certain[*id as usize].slot = free.pop_first().unwrap_or_else(|| {
            slots += 1;
            slots - 1
        });
    }
    slots as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::linearizability::content::ContentId;

    fn read(call: u32, ret: Option<u32>) -> KeyOp {
        let action = Action::Read {
            content: ContentId::ABSENT,
            version: None,
        };
        KeyOp {
            action,
            call,
            ret,
            source: 0,
        }
    }

    #[test]
    fn overlapping_operations_never_share_a_slot() {
        let timeline = Timeline::new(&[
            read(0, Some(9)),
            read(1, Some(2)),
            read(3, Some(6)),
            read(4, Some(5)),
            read(7, None),
        ]);
        let slots: Vec<_> = timeline
            .by_call
            .iter()
            .map(|id| timeline.certain[*id as usize].slot)
            .collect();
        assert_eq!(slots, [0, 1, 1, 2]);
        assert_eq!(timeline.classes.len(), 1);
        assert_eq!(timeline.classes[0].optional, [7]);
    }
}

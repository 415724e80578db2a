//! The sequential specification of a transaction. It shares no code with the listener.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::history::{Compare, Event, Kv, Op, Operand, Relation, Reply, Span, Txn};
use super::model::{Model, State};

/// The result that a transaction must have.
#[derive(Debug)]
pub(super) struct Expected {
    pub(super) succeeded: bool,
    /// `None` for a read of a revision that the model does not know.
    pub(super) replies: Vec<Option<Reply>>,
    pub(super) events: Vec<Event>,
}

/// Runs a transaction on `before`. Its changes get `revision`.
pub(super) fn evaluate(
    txn: &Txn,
    before: &State<'_>,
    revision: i64,
    model: &Model<'_>,
) -> Expected {
    let succeeded = txn.compares.iter().all(|compare| holds(compare, before));
    let borrowed = before.iter().map(|(key, kv)| (*key, Cow::Borrowed(*kv)));
    let mut state: BTreeMap<&str, Cow<'_, Kv>> = borrowed.collect();
    let (mut replies, mut events) = (Vec::new(), Vec::new());
    for op in if succeeded {
        &txn.success
    } else {
        &txn.failure
    } {
        replies.push(match op {
            Op::Range {
                span,
                revision: 0,
                limit,
            } => Some(read(state.values().map(|kv| &**kv), span, *limit)),
            Op::Range {
                span,
                revision,
                limit,
            } => (model.state_at(*revision)).map(|old| read(old.values().copied(), span, *limit)),
            Op::Put { key, value, lease } => {
                let previous = state.remove(key.as_str()).map(Cow::into_owned);
                let kv = Kv {
                    key: key.clone(),
                    value: value.clone(),
                    created: previous.as_ref().map_or(revision, |kv| kv.created),
                    modified: revision,
                    version: previous.as_ref().map_or(0, |kv| kv.version) + 1,
                    lease: *lease,
                };
                state.insert(key, Cow::Owned(kv.clone()));
                events.push(Event {
                    key: key.clone(),
                    revision,
                    put: Some(kv),
                    previous: previous.clone(),
                });
                Some(Reply::Put(previous))
            }
            Op::Delete(span) => {
                let deleted = state.extract_if(.., |key, _| span.contains(key));
                let deleted = Vec::from_iter(deleted.map(|(_, kv)| kv.into_owned()));
                events.extend(deleted.iter().map(|kv| Event {
                    key: kv.key.clone(),
                    revision,
                    put: None,
                    previous: Some(kv.clone()),
                }));
                Some(Reply::Delete(deleted))
            }
        });
    }
    Expected {
        succeeded,
        replies,
        events,
    }
}

fn read<'a>(all: impl Iterator<Item = &'a Kv>, span: &Span, limit: usize) -> Reply {
    let mut kvs = Vec::from_iter(all.filter(|kv| span.contains(&kv.key)).cloned());
    let count = kvs.len() as i64;
    if limit > 0 {
        kvs.truncate(limit);
    }
    Reply::Range { kvs, count }
}

/// Evaluates a comparison on every key of its span. Without any, numbers are 0, and a comparison of
/// values fails.
fn holds(compare: &Compare, state: &State<'_>) -> bool {
    let holds_for = |kv: &Kv| {
        let order = match &compare.operand {
            Operand::Value(value) => kv.value.cmp(value),
            Operand::Created(created) => kv.created.cmp(created),
            Operand::Modified(modified) => kv.modified.cmp(modified),
            Operand::Version(version) => kv.version.cmp(version),
            Operand::Lease(lease) => kv.lease.cmp(lease),
        };
        match compare.relation {
            Relation::Equal => order.is_eq(),
            Relation::NotEqual => order.is_ne(),
            Relation::Less => order.is_lt(),
            Relation::Greater => order.is_gt(),
        }
    };
    let kvs = state.values().filter(|kv| compare.span.contains(&kv.key));
    let all = kvs.map(|kv| holds_for(kv)).reduce(|all, one| all && one);
    all.unwrap_or_else(|| {
        !matches!(compare.operand, Operand::Value(_)) && holds_for(&Kv::default())
    })
}

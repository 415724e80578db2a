//! The protection of the rows behind a Redis key from native writes.
//!
//! A native scan shows the element rows of a collection, so a program may delete them like other
//! keys. The collection would then lack elements, and a lookup of one could not notice that. The
//! same happens if a program puts an earlier header back.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_composite::{DATABASE_ROWS, Generation, Seal, may_be_header};
use catena_proto::batch::{Batch, ChangeOp, Condition};
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::transaction::batch_of;

/// The rows behind Redis keys that a command writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Touched {
    /// It puts a row that subscribers take for keyspace notifications.
    pub(super) notification: bool,
    /// It changes an element, or puts a header that has element rows, without a condition on that
    /// header or on its generation's fence. Every writer that knows collections has one.
    pub(super) stray_part: bool,
}

/// The new contents of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Written<'a> {
    Deletion,
    Value(&'a Bytes),
    /// A change that depends on the old row.
    Derived,
}

pub(super) fn touched_by(command: &Command, seal: impl Fn() -> Seal) -> Touched {
    let (mut touched, batch) = (Touched::default(), batch_of(command));
    let mut conditions: Option<BTreeSet<&[u8]>> = None;
    let mut has_condition = |key: &[u8]| {
        let keys = conditions.get_or_insert_with(|| {
            let conditions = batch.iter().flat_map(|batch| &batch.conditions);
            conditions.map(|condition| &condition.key[..]).collect()
        });
        keys.contains(key)
    };
    let mut visit = |key: &Bytes, written: Written<'_>| {
        if !DATABASE_ROWS.contains(key) {
            return;
        }
        match (seal().element(key), written) {
            (Some(row), _) if row.generation == Generation::EVENTS => {
                touched.notification |= written != Written::Deletion;
            }
            (Some(row), _) => {
                touched.stray_part |=
                    !(row.name.is_empty() || has_condition(row.key) || has_condition(row.prefix));
            }
            (None, Written::Value(value)) if may_be_header(value) && !has_condition(key) => {
                let generation = seal().open(key, value).and_then(|header| header.generation);
                let fence = generation.map(|generation| seal().element_prefix(key, generation));
                touched.stray_part |= fence.is_some_and(|fence| !has_condition(&fence));
            }
            (None, _) => {}
        }
    };
    if let Command::Write { key, op } = command {
        let written = match op {
            WriteOp::Delete => Written::Deletion,
            WriteOp::Put { value } | WriteOp::Cas { value, .. } => Written::Value(value),
            WriteOp::Incr { .. } | WriteOp::Append { .. } => Written::Derived,
        };
        visit(key, written);
    }
    for change in batch
        .iter()
        .flat_map(|batch| batch.changes.iter().chain(&batch.otherwise))
    {
        let written = match &change.op {
            ChangeOp::Delete => Written::Deletion,
            ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => {
                Written::Value(value)
            }
            ChangeOp::Incr { .. } | ChangeOp::Append { .. } | ChangeOp::SetTtl { .. } => {
                Written::Derived
            }
        };
        visit(&change.key, written);
    }
    touched
}

/// Removes the rows that belong to the sweeper from a batch of nothing but deletes. The range delete
/// of an SDK before 0.6 sends such batches, and must neither fail nor corrupt a collection.
pub(super) fn spare_swept_rows(command: &mut Command, seal: impl Fn() -> Seal) {
    let batch: &mut Batch = match command {
        Command::Batch(batch) => batch,
        Command::Transaction(transaction) => &mut transaction.batch,
        _ => return,
    };
    let only_deletes = batch.count() == batch.changes.len()
        && batch
            .changes
            .iter()
            .all(|change| change.op == ChangeOp::Delete);
    let Some(first) = batch.changes.first().filter(|_| only_deletes) else {
        return;
    };
    let (key, seal) = (first.key.clone(), seal());
    batch.changes.retain(|change| !seal.is_swept(&change.key));
    // The first key chooses the shard, and a batch must not be empty. This condition decides nothing.
    if batch.first_key() != Some(&key) {
        let expect = Expect::Present;
        batch.conditions.push(Condition { key, expect });
        batch.otherwise.clone_from(&batch.changes);
    }
}

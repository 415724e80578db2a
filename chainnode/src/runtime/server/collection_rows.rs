//! The protection of the rows behind a Redis key from native writes.
//!
//! A native scan shows the element rows of a collection, so a program may delete them like other
//! keys. The collection would then lack elements, and a lookup of one could not notice that.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_composite::internal::{DATABASE_ROWS, ElementRow, Generation, Seal};
use catena_proto::batch::{Batch, ChangeOp, Condition};
use catena_proto::internal::transaction::batch_of;
use catena_proto::op::{Command, Expect, WriteOp};

/// The rows behind Redis keys that a command writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Touched {
    /// It puts a row that subscribers take for keyspace notifications.
    pub(super) notification: bool,
    /// It changes an element without a condition on its header or on its generation's fence. Every
    /// writer that knows collections has one.
    pub(super) stray_element: bool,
}

pub(super) fn touched_by(command: &Command, seal: impl Fn() -> Seal) -> Touched {
    let (mut touched, batch) = (Touched::default(), batch_of(command));
    let mut conditions: Option<BTreeSet<&[u8]>> = None;
    let mut is_guarded = |row: ElementRow<'_>| {
        let keys = conditions.get_or_insert_with(|| {
            let conditions = batch.iter().flat_map(|batch| &batch.conditions);
            conditions.map(|condition| &condition.key[..]).collect()
        });
        keys.contains(row.key) || keys.contains(row.prefix)
    };
    let mut visit = |key: &Bytes, is_delete: bool| {
        let row = DATABASE_ROWS.contains(key).then(|| seal().element(key));
        match row.flatten() {
            Some(row) if row.generation == Generation::EVENTS => touched.notification |= !is_delete,
            Some(row) => touched.stray_element |= !row.name.is_empty() && !is_guarded(row),
            None => {}
        }
    };
    if let Command::Write { key, op } = command {
        visit(key, *op == WriteOp::Delete);
    }
    for change in batch
        .iter()
        .flat_map(|batch| batch.changes.iter().chain(&batch.otherwise))
    {
        visit(&change.key, change.op == ChangeOp::Delete);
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

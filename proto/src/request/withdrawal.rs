//! Withdrawals: requests that settle the unknown outcome of a write (rule E3).
//!
//! A withdrawal has the request ID of that write, and conditions that cannot hold. A slot takes one
//! outcome for each ID. So either the write has come first, and the withdrawal gets its outcome, or
//! the withdrawal has, and no attempt of the write can be executed any more.

use bytes::Bytes;

use crate::batch::{Batch, Condition};
use crate::op::{Command, Expect, Outcome};
use crate::transaction::Transaction;

const CONTRADICTION: [Expect; 2] = [Expect::Absent, Expect::Present];

/// Returns the withdrawal of a write that is routed by `key`. It needs no disk space and no quota.
#[must_use]
pub fn withdrawal(key: &Bytes) -> Command {
    let on_key = |expect| Condition {
        key: key.clone(),
        expect,
    };
    Command::Transaction(Transaction::from(Batch {
        conditions: CONTRADICTION.map(on_key).into(),
        ..Batch::default()
    }))
}

/// Returns true for the batch of a withdrawal.
#[must_use]
pub fn is_withdrawal(batch: &Batch) -> bool {
    let expects = batch.conditions.iter().map(|condition| &condition.expect);
    batch.count() == CONTRADICTION.len()
        && expects.eq(&CONTRADICTION)
        && batch.conditions[0].key == batch.conditions[1].key
}

/// Returns true if a withdrawal with this outcome shows that its write has no effect. A batch whose
/// own condition has failed gives the same outcome, and has none either.
#[must_use]
pub const fn is_withdrawn(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::ConditionFailed { .. })
}

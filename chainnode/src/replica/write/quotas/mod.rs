//! Admission of writes under the quotas of prefixes. It follows the deduplication of retries, and
//! does not apply to the commit of a prepared transaction.

#[cfg(test)]
mod tests;

use catena_proto::access::RESP_INTERNAL_PREFIX;
use catena_proto::batch::{Batch, ChangeOp};
use catena_proto::internal::transaction::batch_of;
use catena_proto::op::{Command, WriteOp};

use super::space_need::SpaceNeed;
use crate::quota::{Allowances, Excess, Limit, Restriction};
use crate::replica::writer::Writer;
use crate::replica::{Refusal, Replica};

impl Replica {
    pub(crate) const fn allowances(&self) -> &Allowances {
        &self.allowances
    }

    /// Returns the bytes that this replica should evict now, if it is the head.
    pub(crate) fn quota_excess(&self) -> Vec<Excess> {
        if self.is_head() {
            self.allowances.excess()
        } else {
            Vec::new()
        }
    }
}

impl Writer<'_> {
    /// Refuses a command with a row that exceeds an entire quota. A cache would evict all its keys
    /// for that row, and then the row itself.
    #[inline]
    pub(super) fn check_row_sizes(
        &self,
        has_oversized: impl Fn(&Limit) -> bool,
    ) -> Result<(), Refusal> {
        let exceeded = self.allowances.limits().find(|limit| has_oversized(limit));
        exceeded.map_or(Ok(()), |limit| {
            Err(Refusal::OverQuota {
                prefix: limit.prefix.clone(),
            })
        })
    }

    /// Refuses a write for which a prefix has no room. `need` classifies its changes of some keys.
    #[inline]
    pub(super) fn check_quotas(
        &self,
        need: impl Fn(&dyn Fn(&[u8]) -> bool) -> Result<SpaceNeed, Refusal>,
    ) -> Result<(), Refusal> {
        let mut verdict = Ok(());
        for (prefix, restriction) in self.allowances.restrictions() {
            // A key of another shard must get the refusal that corrects the client's route.
            let counts = |key: &[u8]| {
                key.starts_with(prefix)
                    && !key.starts_with(RESP_INTERNAL_PREFIX.as_ref())
                    && self.accepts_key(key)
            };
            if !admits(restriction, need(&counts)?) {
                let prefix = prefix.clone();
                if restriction.is_full {
                    return Err(Refusal::OverQuota { prefix });
                }
                verdict = Err(Refusal::AwaitsQuota { prefix });
            }
        }
        verdict
    }
}

const fn admits(restriction: Restriction, need: SpaceNeed) -> bool {
    match need {
        SpaceNeed::Nothing | SpaceNeed::Rewrite => true,
        SpaceNeed::Markers => restriction.admits_markers,
        SpaceNeed::Upkeep => restriction.admits_upkeep,
        SpaceNeed::Data => false,
    }
}

pub(super) fn has_oversized_row(command: &Command, limit: &Limit) -> bool {
    match command {
        Command::Write {
            key,
            op: WriteOp::Put { value } | WriteOp::Cas { value, .. },
        } => is_oversized(key, value, limit),
        _ => batch_of(command).is_some_and(|batch| batch_has_oversized_row(batch, limit)),
    }
}

pub(super) fn batch_has_oversized_row(batch: &Batch, limit: &Limit) -> bool {
    let mut changes = batch.changes.iter().chain(&batch.otherwise);
    changes.any(|change| match &change.op {
        ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => {
            is_oversized(&change.key, value, limit)
        }
        _ => false,
    })
}

fn is_oversized(key: &[u8], value: &[u8], limit: &Limit) -> bool {
    (key.len() + value.len()) as u64 > limit.bytes && key.starts_with(&limit.prefix)
}

//! Admission of writes under the quotas of prefixes. It follows the deduplication of retries, and
//! does not apply to the commit of a prepared transaction.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use catena_proto::access::RESP_INTERNAL_PREFIX;
use catena_proto::op::Command;
use catena_proto::transaction::Transaction;
use catena_proto::turn::Reserve;

use super::growth::{KnownRows, Proposal};
use super::preread::PrereadRows;
use super::shortage::new_markers;
use crate::replica::Writer;
use crate::replica::{Refusal, Replica};
use crate::space::quota::{Allowances, Excess, Growth, Restriction};

impl Replica {
    pub(crate) const fn allowances(&self) -> &Allowances {
        &self.allowances
    }

    /// Returns true if a quota would refuse `command` unless the rows that it replaces are read, or
    /// delay it although it deletes some. The room that it would wait for may be its own to make.
    pub(crate) fn needs_replaced_rows(&self, command: &Command) -> bool {
        let (mut is_refused, mut written_bytes, mut deleted) = (false, 0, None);
        Proposal::Command(command).each_row(|key, bytes| {
            is_refused |= bytes > 0 && self.allowances.refuses_row(key, bytes);
            written_bytes += bytes;
            if bytes == 0 && deleted.is_none() {
                deleted = Some(key.clone());
            }
        });
        let is_delayed = |key: Bytes| self.allowances.delays_write(&key, written_bytes);
        is_refused || (written_bytes > 0 && deleted.is_some_and(is_delayed))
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
    /// Refuses a write for whose growth a prefix has no room.
    #[inline]
    pub(super) fn check_quotas(
        &mut self,
        proposal: Proposal<'_>,
        prior: Option<&PrereadRows>,
    ) -> Result<(), Refusal> {
        let mut growths = Vec::new();
        for (no, limit) in self.allowances.limits().enumerate() {
            // A key of another shard must get the refusal that corrects the client's route.
            let counts = |key: &[u8]| {
                key.starts_with(&limit.prefix)
                    && !key.starts_with(RESP_INTERNAL_PREFIX.as_ref())
                    && self.accepts_key(key)
            };
            let (mut written_bytes, mut has_oversized_row) = (0, false);
            proposal.each_row(|key, bytes| {
                if counts(key) {
                    written_bytes += bytes;
                    has_oversized_row |= bytes > limit.bytes;
                }
            });
            if !has_oversized_row
                && (written_bytes == 0 || self.allowances.has_ample_room(no, written_bytes))
            {
                continue;
            }
            let rows = KnownRows {
                current: &|key| self.current(key, prior),
                has_replaced_rows: prior.is_some_and(|rows| rows.has_replaced_rows),
                unread_bytes: &|key| self.allowances.known_bytes(no, key),
                counts: &counts,
                stamps: self.stamps,
            };
            let growth = with_reserve(rows.growth_bytes(proposal)?, proposal.transaction());
            // A cache would evict all its keys for that row, and then the row itself.
            if has_oversized_row && growth.bytes > 0 && growth.reserve.is_none() {
                return Err(Refusal::OverQuota {
                    prefix: limit.prefix.clone(),
                });
            }
            growths.push((no, growth));
        }
        if growths.is_empty() {
            return Ok(());
        }
        let verdict = self.allowances.admit(&growths);
        verdict.map_err(|(prefix, restriction)| match restriction {
            Restriction::Waiting => Refusal::AwaitsQuota { prefix },
            Restriction::Full => Refusal::OverQuota { prefix },
        })
    }
}

/// Adds the reserve that a batch has requested, or that its markers imply.
fn with_reserve(bytes: u64, transaction: Option<&Transaction>) -> Growth {
    let requested = transaction.and_then(Transaction::reserve);
    let declared = transaction.filter(|whole| whole.has_markers() && requested.is_none());
    let (bytes, reserve) = match declared.map(|whole| new_markers(&whole.batch)) {
        None => (bytes, requested),
        Some(Some(0)) => (0, None),
        Some(Some(_)) => (bytes, Some(Reserve::Freeing)),
        Some(None) => (bytes, Some(Reserve::Growing)),
    };
    Growth { bytes, reserve }
}

//! Records the sync status that members report, and starts serving chains that are complete.
//!
//! This runs even while the membership controller is paused: it only records facts.

use crate::control::discrepancy::Discrepancy;
use crate::control::limits::sync_updates_max;
use crate::control::round::Round;
use crate::state::Change;

/// Proposes the sync status changes that members report, and starts serving each new chain whose
/// members are all in sync.
pub(crate) fn run(round: &mut Round<'_>) {
    let updates_max = sync_updates_max(round.config.chains.len());
    for discrepancy in round.found {
        // The next round waits until these commands are applied, and may have to carry out a
        // failover. It finds the remaining changes again.
        if round.action_count() >= updates_max {
            return;
        }
        let change = match discrepancy {
            Discrepancy::InSyncUnconfirmed {
                shard,
                node,
                epoch,
                joined_epoch,
                disk,
            } => Change::ConfirmInSync {
                shard: *shard,
                node: *node,
                epoch: *epoch,
                joined_epoch: *joined_epoch,
                disk: *disk,
            },
            Discrepancy::SyncLost {
                shard,
                node,
                joined_epoch,
                disk,
            } => Change::LoseSync {
                shard: *shard,
                node: *node,
                joined_epoch: *joined_epoch,
                disk: *disk,
            },
            Discrepancy::Created { shard, epoch } => Change::BeginServing {
                shard: *shard,
                expected_epoch: *epoch,
            },
            _ => continue,
        };
        // This command ends the epoch that any other change in this round would expect.
        if let Discrepancy::Created { shard, .. } = discrepancy {
            round.mark_changed(*shard);
        }
        round.propose(discrepancy.to_string(), change);
    }
}

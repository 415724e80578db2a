//! The masters that would remain if one stopped, as the leader sees them.

use std::collections::BTreeSet;

use catena_proto::ids::MasterId;

use crate::control::stop::MasterStanding;
use crate::raft::RaftHandle;

/// The entries by which a master's log may lag. It gets that many in one append.
const LAG_ENTRIES_MAX: u64 = 64;

impl RaftHandle {
    /// Returns the members of the Raft group, by their last responses. Only a leader has those.
    pub(crate) fn standings(&self) -> Vec<MasterStanding> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let members = metrics.membership_config.membership();
        let voters: BTreeSet<MasterId> = members.voter_ids().collect();
        let last = metrics.last_log_index.unwrap_or(0);
        let standings = members.nodes().map(|(&master, _)| {
            let (running, matched) = if master == self.me {
                (Some(self.local.incarnation), Some(last))
            } else {
                let is_silent = self.book.peers.unreachable_for(master).is_some();
                let matched = metrics
                    .replication
                    .as_ref()
                    .and_then(|all| *all.get(&master)?);
                let running = self.book.incarnation(master).filter(|_| !is_silent);
                (running, matched.map(|id| id.index))
            };
            MasterStanding {
                master,
                is_voter: voters.contains(&master),
                running,
                is_caught_up: matched.is_some_and(|index| index + LAG_ENTRIES_MAX >= last),
            }
        });
        standings.collect()
    }

    /// Returns the members that do not respond to a handshake now. The heartbeats show a failure
    /// only a moment later.
    pub(crate) async fn probe_silent(&self) -> BTreeSet<MasterId> {
        let (membership, nodes) = self.membership(|_| true).await;
        let members = nodes.into_keys();
        members
            .filter(|id| !membership.responsive.contains(id))
            .collect()
    }
}

//! The recovery of shard 0 with data loss, while it is the home of a transaction (rule T14).
//!
//! The shard stops, and the CLI searches the logs. A recovery without the home's log may lose its keys,
//! and a transaction that no log showed at that time. It must not affect any other key.

use super::Mutation;
use super::rules::{Rules, require};
use super::state::{A, B, C, DEPOSED, Head, Id, Message, Recovery, State, Tables, insert};

/// The shard that is recovered.
pub(super) const HOME: u8 = 0;

/// Returns true if the tables have a write of this transaction.
fn has_applied(tables: &Tables, id: Id) -> bool {
    tables.rows.contains(&(id.request + 1))
}

fn others(state: &State) -> impl Iterator<Item = &Head> {
    (HOME + 1..DEPOSED).map(|shard| state.head(shard))
}

impl Rules {
    /// Stops the home, and passes on each commit that a log shows. The home's may be unreadable.
    pub(super) fn search(self, state: &mut State, reads_home: bool) -> Option<()> {
        require(self.bounds.has_recovery && state.recovery == Recovery::NotBegun)?;
        state.lost |= A;
        let locks = Vec::from_iter(others(state).flat_map(Head::locks));
        let mut found = Vec::new();
        for id in locks.iter().map(|lock| lock.id) {
            let is_shown = others(state).any(|head| has_applied(&head.latest(), id))
                || (reads_home && has_applied(&state.head(HOME).committed, id));
            if !is_shown && state.executed & 1 << id.request != 0 {
                state.lost |= B | C;
            }
            if self.finds_commit(state, id, reads_home) {
                insert(&mut found, id);
            }
        }
        for &id in &found {
            // The CLI repeats this message until the recovery begins.
            let is_committed = true;
            insert(&mut state.network, Message::Outcome { id, is_committed });
        }
        state.recovery = Recovery::Completing(found);
        Some(())
    }

    fn finds_commit(self, state: &State, id: Id, reads_home: bool) -> bool {
        let searched = |head: &Head, with_uncommitted: bool| {
            has_applied(&head.committed, id)
                || (with_uncommitted && has_applied(&head.latest(), id))
        };
        // Only the home logs a resolve before the decision has committed.
        let at_home = searched(state.head(HOME), self.is(Mutation::HomeResolveIsProof));
        let with_uncommitted = !self.is(Mutation::SearchSkipsUncommitted);
        (reads_home && at_home) || others(state).any(|head| searched(head, with_uncommitted))
    }

    /// Restarts the home from a node that has its committed records, or none of them.
    pub(super) fn recover(self, state: &mut State, keeps_log: bool) -> Option<()> {
        let Recovery::Completing(found) = std::mem::replace(&mut state.recovery, Recovery::Done)
        else {
            return None;
        };
        let is_complete =
            (others(state).flat_map(Head::locks)).all(|lock| !found.contains(&lock.id));
        require(is_complete || self.is(Mutation::RecoveryDoesNotWait))?;
        if keeps_log {
            state.lost = 0;
        }
        let kept = keeps_log.then(|| state.head(HOME).committed.clone());
        *state.head_mut(HOME) = Head {
            committed: kept.unwrap_or(Tables {
                keys: A,
                ..Tables::default()
            }),
            ..Head::default()
        };
        let is_outcome = |message: &Message| matches!(message, Message::Outcome { .. });
        state.network.retain(|message| !is_outcome(message));
        Some(())
    }
}

//! Invariants of a single replica, asserted after every step in debug builds.

use super::Replica;
use super::deletion::Deletion;

impl Replica {
    /// What must hold between steps, by rule.
    ///
    /// # Panics
    /// When it does not: the process must not go on.
    pub fn check_invariants(&self) {
        #[cfg(feature = "mutants")]
        if self.mutant.is_some() {
            // A planted bug shall be found by what it does, not by an assertion next to it.
            return;
        }
        assert_eq!(
            self.own_entry,
            self.find_own_entry(),
            "C4: the config in force says who is a member"
        );
        assert!(
            self.state.applied <= self.commit,
            "only what is committed is applied"
        );
        assert!(
            self.applying <= self.commit,
            "only what is committed is handed to the engine"
        );
        assert!(
            self.commit <= self.log.durable(),
            "the commit point is durable here"
        );
        assert!(
            self.log.durable() <= self.log.last(),
            "durable is a prefix of the log"
        );
        assert!(
            self.flushed <= self.state.applied,
            "flushed is a prefix of applied"
        );
        assert!(
            self.deletion == Deletion::None || (self.transfer_needed && !self.in_sync),
            "M5: a deleted replica returns only by a state transfer or a recovery"
        );
        if self.in_sync {
            assert!(self.lease_waits.is_empty(), "R3: nobody in debt is in sync");
            assert!(
                self.is_synced(),
                "S1: in sync implies synced for this stint"
            );
            assert!(
                self.barrier.is_some_and(|b| b <= self.log.durable()),
                "S2: durable to the barrier"
            );
            assert!(
                self.flushed >= self.log.start(),
                "S2: what the log does not hold survives in the state"
            );
            assert!(
                !self.is_fenced(),
                "C2, L2: a fenced replica is never in sync"
            );
        }
        if self.down.iter().any(|d| !d.learner) {
            assert!(
                self.in_sync,
                "S1, R3: only who is in sync and owes nothing hands over"
            );
        }
    }
}

//! Invariants of a single replica, asserted after every step, in release builds too. Each must take
//! constant time.

use catena_proto::config::ChainPhase;

use super::Replica;

impl Replica {
    /// Asserts the invariants that must hold between steps.
    ///
    /// # Panics
    /// If an invariant is violated. The process must not continue.
    // A function of its own, so that a profile shows its cost.
    #[inline(never)]
    pub fn check_invariants(&self) {
        if self.mutant.is_some() {
            // A mutant must be caught by its visible effects, not by a nearby assertion.
            return;
        }
        assert!(
            self.state.applied() <= self.commit(),
            "only committed records are applied"
        );
        assert!(
            self.positions.applying() <= self.commit(),
            "only committed records are sent to the engine"
        );
        assert!(
            self.commit() <= self.log.durable(),
            "the commit point is locally durable"
        );
        assert!(
            self.log.durable() <= self.log.last(),
            "durable is a prefix of the log"
        );
        assert!(
            self.positions.flushed() <= self.state.applied(),
            "flushed is a prefix of applied"
        );
        assert!(
            !self.deletion.has_begun() || (self.state.is_invalid() && !self.sync.is_in_sync()),
            "M5: a deleted replica returns only by a state transfer or a recovery"
        );
        if self.sync.is_in_sync() {
            assert!(
                self.lease_waits.is_empty(),
                "R3: a replica that waits for old leases is not in sync"
            );
            assert!(
                self.is_synced(),
                "S1: in sync implies synced for this membership period"
            );
            assert!(
                self.sync
                    .barrier()
                    .is_some_and(|barrier| barrier <= self.log.durable()),
                "S2: durable to the barrier"
            );
            assert!(
                self.positions.flushed() >= self.log.start(),
                "S2: records before the log's start are flushed"
            );
            assert!(
                !self.meta.is_fenced(),
                "C2, L2: a fenced replica is never in sync"
            );
            assert!(
                self.chain()
                    .is_some_and(|chain| chain.phase == ChainPhase::Serving),
                "C4: nothing commits in a creating epoch"
            );
        }
        assert!(
            self.seal()
                .is_none_or(|seal| seal.position.seq == self.log.last()),
            "J2: no record follows a seal"
        );
        assert!(
            self.withheld_after().is_some()
                || self.role().is_none()
                || self.floor_refusal().is_none(),
            "F1: a member of a chain below its floor withholds what it commits"
        );
        self.check_transaction_invariants();
        if self.links.down().has_successor() {
            assert!(
                self.sync.is_in_sync(),
                "S1, R3: only an in-sync member replicates to a successor"
            );
        }
    }

    fn check_transaction_invariants(&self) {
        let transactions = &self.transactions;
        transactions.check_invariants(self.origin(), self.log.last());
        if transactions.has_head_state() {
            // A fence or a new epoch ends the tenure in the same step, in `advance_transactions`.
            assert!(
                self.is_head() && !self.meta.is_fenced(),
                "T2: attempts, waiters and their messages end with the head's tenure"
            );
        }
        if transactions.has_requests() {
            // Each of them could log a record, and none may follow the seal.
            assert!(
                self.seal().is_none(),
                "J2: a sealed head has no attempts or waiters"
            );
        }
    }
}

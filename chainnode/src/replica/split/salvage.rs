//! Recoveries (M3) on a node that has missed a split (rules P7, P8).
//!
//! Such a node has the child's old rows in its replica of the parent. A fork of them starts another
//! history than the one that the child had on other nodes, so it counts only if a recovery of the
//! child chooses it.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, Seq};
use catena_proto::time::Mono;

use super::child::Fork;
use super::parent::is_before;
use crate::replica::log::descent::Descent;
use crate::replica::{Meta, Mutant, Outputs, Replica};

impl Replica {
    /// Returns the history of log and state. Before the first config, that is the chain's first.
    pub(super) fn descent(&self) -> Descent {
        let meta = self.meta.newest();
        meta.map_or(Descent::Recovery(Epoch::ZERO), Meta::descent)
    }

    /// Returns the recovery whose history log and state continue; `None` if no chain has theirs.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn history(&self) -> Option<Epoch> {
        let descent = self.descent();
        (descent != Descent::Diverged).then_some(descent.encode())
    }

    /// P7: returns the child's recovery that the rows of `fork` descend from.
    ///
    /// After a split, each half counts its own epochs, so equal numbers do not prove that both
    /// mean the same recovery. A node that the split record lists does prove it: it has either
    /// been a member since before the split, or was chosen to recover the child.
    pub(in crate::replica) fn descent_of(&self, fork: &Fork) -> Descent {
        let is_listed = fork.child.member(self.id.node, self.id.disk).is_some();
        let recovered = fork.child.recovered;
        let is_same =
            fork.descent == Descent::Recovery(recovered) && (is_listed || recovered == Epoch::ZERO);
        if is_same || self.has_mutant(Mutant::RecoveryEpochShared) {
            fork.descent
        } else {
            Descent::Diverged
        }
    }

    /// P8: forks the rows of `child`, which a recovery has put on this node, without the chain.
    ///
    /// The split record is only in this log, so the replica leaves its chain's history first. A
    /// member does not do that: it reaches the chain's split record, or its own chain is recovered.
    pub(in crate::replica) fn on_salvage(
        &mut self,
        now: Mono,
        child: &ChainConfig,
        out: &mut Outputs,
    ) {
        let start = &child.range.start;
        // The child repeats its request.

        if !self.meta.is_all_durable() || self.has_unflushed_merge() {
            return;
        }
        let Some(meta) = self.meta.newest() else {
            return;
        };
        if meta.chain.range.contains(start) || !is_before(start, meta.data_end.as_ref()) {
            return;
        }
        let has_rows = self.has_complete_state();
        if self.role().is_some() && (has_rows || self.awaits_fork()) {
            return;
        }
        // M3: there is nothing to fork, so the child starts empty once these keys are ceded.
        if !has_rows || self.log.last() == Seq::ZERO {
            return self.cede(start, out);
        }
        let mut meta = meta.clone();
        if !self.has_mutant(Mutant::SalvageKeepsHistory) {
            meta.set_descent(Descent::Diverged);
        }
        self.invalidate_superseded_data(&mut meta);
        self.meta.change(out, |held| *held = meta);
        self.up = None;
        // It cannot commit a merge record or a seal without its chain.
        self.drop_merge_records(out);
        if !self.splits.has_logged_up_to(start) {
            // Time without a head does not count as log time.
            self.clock.restart(now);
            self.append_split(now, child, out);
        }
        self.splits.begin_salvage(self.log.last());
    }

    /// P8: commits the log up to the split record once that is durable. Returns true if it did.
    pub(in crate::replica) fn commit_salvaged(&mut self) -> bool {
        // P8: the replica must have left its chain's history durably. Otherwise a restart could
        // rejoin the chain with a committed record that no member has.
        if !self.meta.is_all_durable() {
            return false;
        }
        let salvaged = self.splits.finish_salvage(self.log.durable());
        self.positions.commit_to(salvaged.unwrap_or_default());
        salvaged.is_some()
    }
}

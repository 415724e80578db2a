//! Disaster recovery: all masters lose their data directories and restart from a backup or from old
//! directories.

use catena_chainnode::sim::World;
use catena_master::state::MasterState;
use catena_proto::config::ClusterConfig;

use super::Masters;
use super::invariants::Invariants;

impl Masters {
    /// Takes a backup, as `catena backup create` does.
    pub(super) fn back_up(&mut self) {
        self.backup = Some(self.truth.clone());
    }

    /// Starts new masters from the backup, if there is one and it has a chain.
    pub(super) fn restore(&mut self, world: &World) {
        let backup = self.backup.as_ref();
        let restored = backup.and_then(|backup| backup.restored(Self::wall(world.now)).ok());
        if let Some(restored) = restored {
            self.restart_from(restored, world);
        }
    }

    /// Restarts the masters from copies of their directories that are as old as the backup.
    pub(super) fn roll_back(&mut self, world: &World) {
        if let Some(old) = self.backup.clone() {
            self.is_rolled_back = old.position() < self.truth.position();
            self.restart_from(old, world);
        }
    }

    fn restart_from(&mut self, restored: MasterState, world: &World) {
        for m in 0..self.masters.len() {
            self.end_term(m, world.now);
            let master = &mut self.masters[m];
            (master.up, master.lags, master.applied) = (true, false, 0);
            master.state = restored.clone();
        }
        self.truth = restored;
        self.log.clear();
        self.operator_commands.clear();
        // Budgets and confirmations are derived from the event log, which is now the backup's.
        self.invariants = Invariants::after_restore(std::mem::take(&mut self.invariants));
        self.leader = Some(0);
        if let Some(first) = self.masters.first_mut() {
            first.begin(world.now, self.control_mutant);
        }
    }

    /// Returns true while restored masters wait for the nodes to report their configs.
    pub(in crate::sim) const fn is_frozen(&self) -> bool {
        self.truth.frozen().is_some()
    }

    /// Registers with the `World` the chain configs that a committed command has decided. If the
    /// command ended the wait after a restore, `thawed` is the config from which the masters
    /// continue.
    pub(super) fn decide(&self, world: &mut World, thawed: Option<&ClusterConfig>) {
        let Some(config) = self
            .truth
            .config()
            .filter(|_| !self.is_frozen() && !self.is_rolled_back)
        else {
            return;
        };
        for (shard, chain) in thawed.into_iter().flat_map(|config| &config.chains) {
            if config.chains.contains_key(shard) {
                world.within(*shard, |world| world.resume_from(chain));
            }
        }
        world.record_floors(&config.floors);
        world.record_merges(config);
        world.forget_splits(|shard| config.chains.contains_key(&shard));
        for (shard, chain) in &config.chains {
            let ended = world.chain_of(*shard).map(|c| c.epoch).unwrap_or_default();
            if chain.epoch != ended {
                let known = self.invariants.known_complete(*shard, ended);
                world.within(*shard, |world| world.decide(chain.clone(), &known));
            }
        }
        for (child, parent) in &config.parents {
            if let Some((parent, child)) = config.chains.get(parent).zip(config.chains.get(child)) {
                world.record_split(parent.clone(), child.clone());
            }
        }
    }
}

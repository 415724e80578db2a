//! The floors of the chains: the commands that set them, and what splits and merges do to them.
//!
//! The replicas enforce a floor (F1 to F3). The masters only publish it, and keep the two halves of
//! a split below theirs until both have enough copies (F4). See `docs/internals/floor.md`.

use std::collections::BTreeSet;

use catena_proto::config::{ConfigPosition, Delta, DeltaItem};
use catena_proto::floor::Floors;
use catena_proto::ids::ShardId;
use catena_proto::level::Level;

use crate::state::command::{Applied, Change, Command, Refused};
use crate::state::{MasterState, Mutant};

impl MasterState {
    /// Creates the cluster, and notes the floor that it gets as soon as it reaches level 6.
    pub(in crate::state) fn create_with_floor(
        &mut self,
        command: &Command,
        creation: &Change,
        min_copies: usize,
    ) -> Result<Applied, Refused> {
        let plain = match creation {
            Change::CreateWithScaling(plain) => plain,
            plain => plain,
        };
        let Change::CreateCluster { replicas, .. } = plain else {
            return Err(Refused::Invalid("it creates no cluster".to_owned()));
        };
        check_min_copies(min_copies, *replicas)?;
        let applied = self.change(&Command {
            change: creation.clone(),
            ..command.clone()
        })?;
        // A repeated creation must leave the existing cluster as it is.
        if matches!(applied, Applied::Changed(_)) {
            self.plan.min_copies = Some(min_copies);
        }
        Ok(applied)
    }

    /// Sets the floor of one chain, or of the cluster and all its chains.
    pub(in crate::state) fn set_min_copies(
        &mut self,
        command: &Command,
        shard: Option<ShardId>,
        min_copies: usize,
    ) -> Result<Applied, Refused> {
        let config = self.created_config();
        if config.level < Level::RELEASE_0_6 {
            return Err(Refused::Invalid(format!(
                "min_copies needs protocol level 6, and the cluster is at level {}: run catena 0.6 \
                 or later on every master and registered node, and do not pause the rollout \
                 controller",
                config.level
            )));
        }
        check_min_copies(min_copies, self.replicas_wanted())?;
        let held = &config.floors;
        let mut floors = held.clone();
        match shard {
            Some(shard) => {
                self.chain(shard)?;
                // The nodes complete a planned merge by themselves, under the left chain's floor.
                let plan = self.pending_merge(shard);
                let halves = plan.map_or([shard; 2], |(right, plan)| [plan.left(), right]);
                floors.shards.extend(halves.map(|half| (half, min_copies)));
            }
            None => {
                floors.min_copies = min_copies;
                floors.shards.clear();
                floors.is_chosen = config.level >= Level::RELEASE_0_7;
            }
        }
        // F4: every write has one copy, so a half that needs no more does not wait for the other.
        if let Some(half) = shard.filter(|_| min_copies == 1) {
            let splits = &mut floors.short_splits;
            splits.retain(|child, parent| ![*child, *parent].contains(&half));
        }
        self.drop_needless_floors(&mut floors);
        if floors == *held && !held.is_unset() {
            return Ok(Applied::Kept);
        }
        let delta = self.publish_floors(floors);
        let annotated = command.with_cause(&format!("{} (min_copies {min_copies})", command.cause));
        let subject = shard.map_or_else(|| "cluster".to_owned(), |shard| format!("shard {shard}"));
        self.log(&annotated, "set-min-copies", &subject);
        Ok(Applied::Changed(delta))
    }

    /// Takes over the floors that a node holds, if they are newer than those of a restored state.
    pub(in crate::state) fn adopt_floors(
        &mut self,
        command: &Command,
        floors: &Floors,
    ) -> Result<Applied, Refused> {
        let held = self.created_config();
        if self.frozen.is_none() || floors.changed_at <= held.floors.changed_at {
            return Ok(Applied::Kept);
        }
        let checked = floors.check();
        checked.map_err(|error| Refused::Invalid(error.to_string()))?;
        let level = match floors.replicas {
            Some(_) => Level::RELEASE_0_7,
            None => Level::RELEASE_0_6,
        };
        let applied = self.adopt_at(command, level, DeltaItem::Floors(floors.clone()));
        self.adopt_replicas();
        Ok(applied)
    }

    /// Brings the floors in line with the outcome of a command, and returns the outcome of both.
    /// Nodes thus get a chain and its floor in one delta.
    pub(in crate::state) fn settle_floors(
        &mut self,
        command: &Command,
        applied: Applied,
    ) -> Applied {
        let delta = match &applied {
            Applied::Changed(delta) => Some(delta),
            Applied::Kept => None,
            Applied::Refused(_) => return applied,
        };
        let Some(floors) = self.settled_floors(delta) else {
            return applied;
        };
        self.log_short_splits(command, &floors);
        self.log_followed_floor(command, &floors);
        let later = self.publish_floors(floors);
        Applied::Changed(match applied {
            Applied::Changed(mut delta) => {
                delta.to = later.to;
                delta.items.extend(later.items);
                delta
            }
            _ => later,
        })
    }

    /// Returns the floors that must follow `delta`, unless they are the published ones.
    fn settled_floors(&self, delta: Option<&Delta>) -> Option<Floors> {
        let config = self.config.as_ref()?;
        let held = &config.floors;
        // A frozen state does not know yet which shards exist, or which floors the nodes hold.
        if config.level < Level::RELEASE_0_6 || self.frozen.is_some() {
            return None;
        }
        let followed = self.floors_with_replicas();
        if held.is_unset() && followed.is_none() {
            return self.plan.min_copies.map(|min_copies| Floors {
                min_copies,
                ..Floors::default()
            });
        }
        // A confirmation changes no config, but may give a short split the last copy that it needs.
        if delta.is_none() && held.short_splits.is_empty() && followed.is_none() {
            return None;
        }
        let mut floors = followed.unwrap_or_else(|| held.clone());
        let mut changed = BTreeSet::new();
        for item in delta.iter().flat_map(|delta| &delta.items) {
            match item {
                DeltaItem::Chain(chain) => drop(changed.insert(chain.shard)),
                DeltaItem::Floors(_) => changed.extend(config.chains.keys()),
                // A split must not change the number of copies that a key is promised.
                DeltaItem::Parent { child, parent } => {
                    floors.shards.insert(*child, floors.min_copies_of(*parent));
                }
                _ => {}
            }
        }
        self.drop_needless_floors(&mut floors);
        self.update_short_splits(&mut floors, &changed);
        // A node that was absent from a restore may hold floors that look newer than the adopted.
        let is_thaw = held.changed_at.generation < config.position.generation;
        (floors != *held || is_thaw).then_some(floors)
    }

    /// Drops the floors of shards that have ended, and those that equal the cluster's.
    fn drop_needless_floors(&self, floors: &mut Floors) {
        let (chains, of_cluster) = (&self.created_config().chains, floors.min_copies);
        floors
            .shards
            .retain(|shard, copies| chains.contains_key(shard) && *copies != of_cluster);
    }

    /// F4: a parent below its floor may withhold writes of both halves, and each half would disclose
    /// them as soon as it has its own copies. So both stay below their floors until both have.
    fn update_short_splits(&self, floors: &mut Floors, changed: &BTreeSet<ShardId>) {
        let chains = &self.created_config().chains;
        let mut splits = std::mem::take(&mut floors.short_splits);
        let lacks_copies = |shard: &ShardId| {
            let in_sync = self.shards.get(shard).map(|record| record.in_sync.len());
            in_sync.is_some_and(|count| count < floors.min_copies_of(*shard))
        };
        splits.retain(|child, parent| lacks_copies(child) || lacks_copies(parent));
        for split in changed
            .iter()
            .filter_map(|shard| self.pending_split(*shard))
        {
            let members = chains.get(&split.parent).map(|chain| chain.members.len());
            if members.is_some_and(|count| count < floors.min_copies_of(split.parent))
                && !self.has_mutant(Mutant::HalvesDiscloseAlone)
            {
                splits.insert(split.child, split.parent);
            }
        }
        floors.short_splits = splits;
    }

    fn log_short_splits(&mut self, command: &Command, floors: &Floors) {
        let held = self.created_config().floors.short_splits.clone();
        let begun = (&floors.short_splits, &held, "short-split", "too few copies");
        let ended = (
            &held,
            &floors.short_splits,
            "short-split-over",
            "enough copies",
        );
        for (these, others, action, copies) in [begun, ended] {
            for (child, parent) in these
                .iter()
                .filter(|(child, _)| !others.contains_key(child))
            {
                let cause = format!("the halves {parent} and {child} of a split have {copies}");
                self.log(
                    &command.with_cause(&cause),
                    action,
                    &format!("shard {parent}"),
                );
            }
        }
    }

    fn publish_floors(&mut self, floors: Floors) -> Delta {
        let position = self.position();
        // A floor changes without a new epoch, so replicas and restored masters tell the newer one
        // by this position.
        let changed_at = ConfigPosition {
            version: position.version.next(),
            ..position
        };
        self.publish(vec![DeltaItem::Floors(Floors {
            changed_at,
            ..floors
        })])
    }
}

fn check_min_copies(min_copies: usize, replicas: usize) -> Result<(), Refused> {
    if (1..=replicas).contains(&min_copies) {
        return Ok(());
    }
    Err(Refused::Invalid(format!(
        "min_copies is {min_copies}, but a chain of this cluster has {replicas} members: choose a \
         number from 1 to {replicas}"
    )))
}

//! The rules by which a node accepts cluster configs, as pure functions (rule C1).
//!
//! A config is accepted only if it is newer than the held one, and item by item, so that one bad
//! item holds back nothing else. The caller persists [`Decision::next`] before it uses it, and
//! passes the result to [`respond`]. The runtime and the simulation both call this code.

use catena_proto::config::{
    Acceptance, ChainConfig, ClusterConfig, ConfigError, ConfigPosition, Delta, DeltaItem,
};
use catena_proto::limits;
use catena_proto::report::{ItemRefused, PushOutcome};
use catena_proto::time::Mono;

use crate::control::restore_fence::RestoreFence;

/// Maximum items of an inconsistent delta that are applied one by one to find the bad one. A larger
/// inconsistent delta is refused as a whole.
const SEARCHED_ITEMS_MAX: usize = 1_000;

/// A deliberate bug for the simulation. Has an effect only with the `mutants` feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutant {
    /// A full config replaces the held one even if it is older.
    OlderAccepted,
    /// A full config of another cluster replaces the held one.
    ForeignAccepted,
}

/// The reason why a config or delta is refused as a whole; the held config stays.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AcceptError {
    /// The config is not newer than the held one.
    #[error("generation {} version {} is older than the current generation {} version {}", offered.generation, offered.version, held.generation, held.version)]
    Older {
        /// The position of the offered config.
        offered: ConfigPosition,
        /// The position of the node's current config.
        held: ConfigPosition,
    },
    /// The config belongs to another cluster, has another base, or is inconsistent.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The config cannot be persisted, so it must not be used.
    #[error("cannot persist the config, so it is not used: {0}")]
    Persist(String),
    /// The restore fence refuses configs from before a restore of the masters.
    #[error("generation {} predates a restore of the masters; this node waits for a config from the \
     restored masters", .0.generation)]
    Outdated(ConfigPosition),
    /// A failpoint refuses the config.
    #[error("testing switch")]
    Switch,
}

/// The effects of an accepted config or delta.
#[derive(Debug, Default)]
pub struct Decision {
    /// The config to persist and then use; `None` if the held one stays.
    pub next: Option<ClusterConfig>,
    /// The refused items, by their index in the delta as it was sent.
    pub refused: Vec<ItemRefused>,
    /// Offered chain configs that have the same epoch as the current one but different contents.
    /// They must be passed to their replicas, which then fence themselves (C2).
    pub conflicts: Vec<ChainConfig>,
}

/// The node's reaction to a push.
#[derive(Debug)]
pub enum Response {
    /// Send this outcome to the master.
    Outcome(PushOutcome),
    /// The delta does not start at the held position: subscribe again.
    Resubscribe(String),
    /// The master belongs to another cluster: disconnect from it.
    Leave(String),
}

/// The state against which a config is validated.
#[derive(Clone, Copy, Debug)]
pub struct Acceptor<'a> {
    /// The node's current config.
    pub held: &'a ClusterConfig,
    /// The node's restore fence.
    pub restore_fence: RestoreFence,
    /// The node's monotonic time.
    pub now: Mono,
    /// The active mutant; `None` outside the simulation.
    pub mutant: Option<Mutant>,
}

impl Acceptor<'_> {
    /// Validates a full config, from the snapshot store or fetched from a master.
    ///
    /// # Errors
    /// [`AcceptError`].
    pub fn full(&self, offered: &ClusterConfig) -> Result<Decision, AcceptError> {
        let held = self.held;
        let is_unchecked = match self.mutant.filter(|_| cfg!(feature = "mutants")) {
            Some(Mutant::OlderAccepted) => offered.cluster == held.cluster,
            Some(Mutant::ForeignAccepted) => offered.cluster != held.cluster,
            None => false,
        };
        if is_unchecked {
            let next = Some(offered.clone());
            return Ok(Decision {
                next,
                ..Decision::default()
            });
        }
        held.check_cluster(offered.cluster)?;
        if offered.position <= held.position {
            return Err(self.older(offered.position));
        }
        // Each replica checks its own epoch, so a stale one in a full config is not an error.
        let is_fault = |why: &ConfigError| !matches!(why, ConfigError::StaleEpoch { .. });
        self.decide(&held.delta_to(offered), 0.., is_fault)
    }

    /// Validates a pushed delta. `unreadable` lists the items that were sent but could not be
    /// parsed. A delta that was accepted before is acknowledged again.
    ///
    /// # Errors
    /// [`AcceptError`].
    pub fn push(
        &self,
        delta: &Delta,
        unreadable: Vec<ItemRefused>,
    ) -> Result<Decision, AcceptError> {
        let held = self.held;
        held.check_cluster(delta.cluster)?;
        if delta.to < held.position {
            return Err(self.older(delta.to));
        }
        let is_readable = |index: &usize| unreadable.iter().all(|bad| bad.index != *index);
        // A delta from the held position to itself repeats every item, and is validated again.
        let mut decision = if delta.to == held.position && delta.base != held.position {
            Decision::default()
        } else {
            self.decide(delta, (0..).filter(is_readable), |_| true)?
        };
        decision.refused.extend(unreadable);
        decision.refused.sort_by_key(|refused| refused.index);
        Ok(decision)
    }

    const fn older(&self, offered: ConfigPosition) -> AcceptError {
        let held = self.held.position;
        AcceptError::Older { offered, held }
    }

    fn decide(
        &self,
        delta: &Delta,
        indexes: impl Iterator<Item = usize>,
        is_fault: impl Fn(&ConfigError) -> bool,
    ) -> Result<Decision, AcceptError> {
        if !self.restore_fence.admits(self.now, delta.to) {
            return Err(AcceptError::Outdated(delta.to));
        }
        let (next, verdicts) = apply(self.held, delta)?;
        let mut decision = Decision {
            next: (next != *self.held).then_some(next),
            ..Decision::default()
        };
        for ((index, item), verdict) in indexes.zip(&delta.items).zip(verdicts) {
            let Some(why) = verdict.err().filter(&is_fault) else {
                continue;
            };
            if let (DeltaItem::Chain(chain), ConfigError::Conflict { .. }) = (item, &why) {
                decision.conflicts.push(chain.clone());
            }
            decision.refused.push(refusal(index, &why));
        }
        Ok(decision)
    }
}

/// Returns the reaction to a push of `items` items that leads to `to`, given its refused items or
/// the error that refused all of it.
#[must_use]
pub fn respond(
    to: ConfigPosition,
    items: usize,
    result: Result<Vec<ItemRefused>, AcceptError>,
) -> Response {
    let refused = match result {
        Ok(refused) => refused,
        Err(AcceptError::Config(ConfigError::WrongBase { base, ours })) => {
            return Response::Resubscribe(format!(
                "push starts at version {base} but this node is at {ours}: a push was missed"
            ));
        }
        Err(why @ AcceptError::Config(ConfigError::ForeignCluster { .. })) => {
            return Response::Leave(why.to_string());
        }
        Err(why) => {
            // An outcome without a refused item is an acknowledgement.
            (0..items.max(1))
                .map(|index| refusal(index, &why))
                .collect()
        }
    };
    Response::Outcome(PushOutcome { to, refused })
}

/// Replaces a chain of `config` with a replica's own config, if that is newer. A chain that
/// `config` lacks is the child of a split, and may overlap its parent afterwards, unless `config`
/// has retired its shard.
pub fn take_newer_chain(config: &mut ClusterConfig, chain: &ChainConfig) {
    match config.chains.get(&chain.shard) {
        Some(held) if held.epoch >= chain.epoch => return,
        Some(_) => {}
        None if config.retired.contains_key(&chain.shard) => {
            // Only a recovery that has listed the shard again gives it a newer config than its
            // heir.
            if config.chains.values().any(|heir| heir.supersedes(chain)) {
                return;
            }
            config.retired.remove(&chain.shard);
        }
        None => {
            // Every shard that starts between a parent and its child is younger than the child.
            let older = config
                .chains
                .values()
                .filter(|other| other.shard < chain.shard);
            let below = older.filter(|other| other.range.start < chain.range.start);
            let Some(parent) = below
                .max_by_key(|older| &older.range.start)
                .map(|older| older.shard)
            else {
                return;
            };
            config.parents.insert(chain.shard, parent);
        }
    }
    config.chains.insert(chain.shard, chain.clone());
}

pub(crate) fn refusal(index: usize, why: &impl std::fmt::Display) -> ItemRefused {
    let reason = truncate(why.to_string());
    ItemRefused { index, reason }
}

/// Truncates a message to the limit of the wire format, at a character boundary.
pub(crate) fn truncate(mut text: String) -> String {
    let mut end = text.len().min(limits::REFUSAL_MESSAGE_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    text
}

/// Returns the config that a delta leads to, and a verdict for each item. An item that would make
/// the config inconsistent is refused: such a config could be stored, but never read again.
fn apply(
    held: &ClusterConfig,
    delta: &Delta,
) -> Result<(ClusterConfig, Vec<Result<Acceptance, ConfigError>>), ConfigError> {
    let mut next = held.clone();
    let verdicts = next.apply(delta)?;
    let mut checked = next.check();
    if checked.is_err() && drop_orphans(&mut next, held) {
        checked = next.check();
    }
    match checked {
        Ok(()) => return Ok((next, verdicts)),
        Err(why) if delta.items.len() > SEARCHED_ITEMS_MAX => return Err(why),
        Err(_) => {}
    }
    let mut next = held.clone();
    let one_by_one = delta.items.iter().map(|item| {
        let mut tried = next.clone();
        let accepted = tried.apply_item(item)?;
        tried.check()?;
        next = tried;
        Ok(accepted)
    });
    let verdicts = one_by_one.collect();
    next.position = delta.to;
    Ok((next, verdicts))
}

/// P9: removes the children of splits that restored masters have lost, which no delta can name.
/// `config` is the result of a delta on `held`. Returns false if there are none.
fn drop_orphans(config: &mut ClusterConfig, held: &ClusterConfig) -> bool {
    let is_unchanged = |chain: &&ChainConfig| held.chains.get(&chain.shard) == Some(chain);
    let (unchanged, changed): (Vec<_>, Vec<_>) = config.chains.values().partition(is_unchanged);
    let is_orphan = |chain: &&ChainConfig| {
        config.parents.contains_key(&chain.shard) && changed.iter().any(|new| new.supersedes(chain))
    };
    let orphans = unchanged.into_iter().filter(is_orphan);
    let orphans: Vec<_> = orphans.map(|chain| chain.shard).collect();
    for shard in &orphans {
        config.chains.remove(shard);
        config.parents.remove(shard);
    }
    config
        .learners
        .retain(|learner| !orphans.contains(&learner.shard));
    !orphans.is_empty()
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainPhase, KeyRange};
    use catena_proto::ids::{ClusterId, Epoch, ShardId};

    use super::*;

    #[test]
    fn a_chain_that_only_a_replica_knows_is_added_with_its_parent() {
        let chain = |shard, start: &'static str| ChainConfig {
            shard: ShardId::new(shard),
            epoch: Epoch::new(3),
            range: KeyRange {
                start: start.into(),
                end: None,
            },
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: Vec::new(),
        };
        let mut config = ClusterConfig::empty(ClusterId::new(7));
        let held = [chain(1, ""), chain(2, "f"), chain(3, "t")];
        config.chains = held.into_iter().map(|chain| (chain.shard, chain)).collect();
        // Shard 5 is split off later than shard 4, so it is not its parent.
        for child in [chain(5, "h"), chain(4, "m")] {
            take_newer_chain(&mut config, &child);
            assert_eq!(config.chains.get(&child.shard), Some(&child));
            assert_eq!(config.parents.get(&child.shard), Some(&ShardId::new(2)));
        }
    }
}

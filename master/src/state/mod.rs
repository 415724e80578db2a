//! The master's state: a pure machine, commands in, deltas and events out (DESIGN §4.1).
//!
//! [`MasterState::apply`] is the only way to change it. It has no clock and no
//! choice: what a decision rests on is in the command, so that every master
//! that applies the same log holds the same state. Nodes and clients see the
//! [`ClusterConfig`] in it; the rest (who is in sync, what operators want, the
//! ways between versions, the event log) is the masters' own.
//!
//! - `cluster`: the cluster's beginnings, its nodes, switches and notes;
//! - `settings`: what the settings are and were;
//! - `restored`: a state from a backup, frozen at first;
//! - [`rollout`]: how they reach the nodes;
//! - `chains`: what happens to one shard;
//! - [`placement`]: where members are to be, and which nodes are to be emptied;
//! - [`shape`]: the next shape of a chain, the table in `docs/internals/protocol.md`;
//! - [`shard`], [`history`], [`event`]: what is remembered;
//! - `invariants`: what holds after each command.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::config::{
    Acceptance, ChainConfig, ClusterConfig, ConfigPosition, Delta, DeltaItem,
};
use catena_proto::ids::{ClusterId, Generation, NodeId, ShardId};
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

pub mod bootstrap;
pub mod chains;
mod cluster;
pub mod command;
pub mod event;
pub mod history;
mod invariants;
mod mutant;
pub mod placement;
pub mod reconfigure;
mod restore;
pub mod rollout;
mod settings;
pub mod shard;

pub use command::{
    Applied, ChainStep, Change, Command, Controller, Evidence, Refused, Removal, WallMs,
};
pub use event::Event;
pub use mutant::Mutant;
pub use placement::{DesiredNodeState, next_to_rejoin};
pub use reconfigure::{StepContext, next_chain_config};
pub use restore::{Frozen, NothingToRestore};
pub use settings::{SETTINGS_VERSIONS_MAX, SettingsEntry};
pub use shard::ShardRecord;

#[doc(hidden)]
pub use crate::compat::state::*;

/// Controllers that can be switched off, by name.
pub const CONTROLLERS: &[&str] = &["membership", "placement", "rollout"];

/// Everything that the masters agree on. Starts without a cluster; `CreateCluster` is its first command.
///
/// Whoever looks at a state holds a version of its own, and each change makes another: what grows with the cluster is
/// kept so that versions share it ([`SharedMap`]), and a change costs as much as it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterState {
    /// What nodes and clients see; `None` before the first command.
    #[serde(with = "shared")]
    config: Option<Arc<ClusterConfig>>,
    /// What the chains are to be cut like, from the first command.
    plan: CreationPlan,
    /// A record for each chain of the config, under the same key.
    shards: SharedMap<ShardId, ShardRecord>,
    /// What is wanted of nodes' places.
    #[serde(default, rename = "wishes")]
    desired_states: BTreeMap<NodeId, DesiredNodeState>,
    /// Controllers that are switched off.
    paused: BTreeSet<String>,
    settings: settings::SettingsLog,
    #[serde(default)]
    rollouts: rollout::Rollouts,
    history: history::History,
    events: event::EventLog,
    /// Of a restored state: what it waits for.
    #[serde(default)]
    frozen: Option<Frozen>,
    /// See [`mutant`]; never in a build that serves.
    #[cfg(feature = "mutants")]
    #[serde(skip)]
    mutant: Option<Mutant>,
}

/// How the chains are made once enough nodes have registered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CreationPlan {
    split_keys: Vec<bytes::Bytes>,
    replicas: usize,
    #[serde(default)]
    nodes: usize,
}

impl MasterState {
    /// A state without a cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// As [`MasterState::new`], with a bug planted on purpose in builds with the `mutants` feature; others ignore it.
    #[must_use]
    pub fn with_mutant(mutant: Option<Mutant>) -> Self {
        #[cfg(feature = "mutants")]
        let state = Self {
            mutant,
            ..Self::default()
        };
        #[cfg(not(feature = "mutants"))]
        let state = {
            let _ = mutant;
            Self::default()
        };
        state
    }

    /// Whether a bug was planted; constantly false in ordinary builds.
    pub(crate) fn has_mutant(&self, mutant: Mutant) -> bool {
        #[cfg(feature = "mutants")]
        let has_mutant = self.mutant == Some(mutant);
        #[cfg(not(feature = "mutants"))]
        let has_mutant = {
            let _ = mutant;
            false
        };
        has_mutant
    }

    /// Applies one command of the log. The same commands give the same state, on every master.
    ///
    /// A command that was done already is [`Applied::Kept`] or refused because the epoch moved: proposing one twice
    /// does no harm.
    pub fn apply(&mut self, command: &Command) -> Applied {
        let before = self.position();
        let outcome = self.change(command);
        let applied = outcome.unwrap_or_else(Applied::Refused);
        match &applied {
            Applied::Changed(delta) => {
                assert_eq!(delta.base, before, "a delta starts at the state before");
                assert_eq!(delta.to, self.position(), "and ends at the state after");
            }
            Applied::Kept | Applied::Refused(_) => {
                assert_eq!(
                    before,
                    self.position(),
                    "what nodes see changes with a delta only"
                );
            }
        }
        if cfg!(debug_assertions) {
            self.check_after(&command.change);
        }
        applied
    }

    fn change(&mut self, command: &Command) -> Result<Applied, Refused> {
        self.check_frozen(&command.change)?;
        match &command.change {
            Change::CreateCluster {
                cluster,
                split_keys,
                replicas,
                nodes,
                settings,
            } => {
                let plan = CreationPlan {
                    split_keys: split_keys.clone(),
                    replicas: *replicas,
                    nodes: *nodes,
                };
                self.create_cluster(command, *cluster, plan, settings)
            }
            _ if self.config.is_none() => Err(Refused::Invalid(
                "there is no cluster yet: start a master with `--bootstrap`".into(),
            )),
            Change::RegisterNode {
                node,
                disk,
                addr,
                http,
                zone,
            } => self.register_node(
                command,
                catena_proto::config::NodeInfo {
                    node: *node,
                    disk: *disk,
                    addr: addr.clone(),
                    http: http.clone(),
                    zone: zone.clone(),
                },
            ),
            Change::BeginServing {
                shard,
                expected_epoch,
            } => self.begin_serving(command, *shard, *expected_epoch),
            Change::ConfirmInSync {
                shard,
                node,
                epoch,
                joined_epoch,
                disk,
            } => self.confirm_in_sync(command, *shard, *node, *epoch, (*disk, *joined_epoch)),
            Change::LoseSync {
                shard,
                node,
                joined_epoch,
                disk,
            } => self.lose_sync(command, *shard, *node, (*disk, *joined_epoch)),
            Change::ReconfigureChain {
                shard,
                expected_epoch,
                step,
            } => self.reconfigure_chain(command, *shard, *expected_epoch, step),
            Change::AddLearner { shard, node } => self.add_learner(command, *shard, *node),
            Change::DropLearner { shard, node } => self.drop_learner(command, *shard, *node),
            Change::WantMember { shard, node } => self.want_member(command, *shard, *node),
            Change::UnwantMember { shard, node } => self.unwant_member(command, *shard, *node),
            Change::WishNode { node, wish } => self.set_desired_state(command, *node, *wish),
            Change::MoveMember { shard, from, to } => self.move_member(command, *shard, *from, *to),
            Change::OrderChain { shard, order } => self.order_chain(command, *shard, order),
            Change::ForgetNode { node } => self.forget_node(command, *node),
            Change::SetSettings { values } => self.set_settings(command, values),
            Change::SetMasters { masters } => self.set_masters(command, masters),
            Change::Rollout(step) => self.step_rollout(command, step),
            Change::RaiseLevel { level } => Ok(self.raise_level(command, *level)),
            Change::SwitchController { name, paused } => {
                self.switch_controller(command, name, *paused)
            }
            Change::Note { subject, what } => Ok(self.note(command, subject, what)),
            Change::SnapshotStored(position) => self.snapshot_stored(*position),
            Change::Adopt { chains, nodes } => self.adopt(command, chains, nodes),
            Change::Freeze { expected } => Ok(self.freeze(command, *expected)),
            Change::StopWaiting => Ok(self.stop_waiting(command)),
            Change::Thaw {
                seen,
                settings_seen,
            } => Ok(self.thaw(command, *seen, *settings_seen)),
        }
    }

    /// The cluster's name; `None` before the first command.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.config.as_ref().map(|config| config.cluster)
    }

    /// What nodes and clients see; `None` before the first command.
    #[must_use]
    pub const fn config(&self) -> Option<&Arc<ClusterConfig>> {
        self.config.as_ref()
    }

    /// The place of [`MasterState::config`] in the history; zero before the first command.
    #[must_use]
    pub fn position(&self) -> ConfigPosition {
        let config = self.config.as_ref();
        config.map(|config| config.position).unwrap_or_default()
    }

    /// The way from `held` to now in one delta, without items if nothing happened since.
    ///
    /// `None` if no way is known: the history does not reach back, the generation is another one, or `held` lies in
    /// the future. Zero, the position of a node that holds nothing, is in the history while that reaches back to the
    /// first command.
    #[must_use]
    pub fn delta_since(&self, held: ConfigPosition) -> Option<Delta> {
        let config = self.config.as_ref()?;
        if held == config.position {
            return Some(Delta {
                cluster: config.cluster,
                base: held,
                to: held,
                items: Vec::new(),
            });
        }
        self.history.since(held)
    }

    /// How many items [`MasterState::delta_since`] has for `held`, without making it.
    #[must_use]
    pub fn items_since(&self, held: ConfigPosition) -> Option<usize> {
        match held == self.position() {
            true => self.config.as_ref().map(|_| 0),
            false => self.history.items_since(held),
        }
    }

    /// What is known of one shard; `None` before its chain was created.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&ShardRecord> {
        self.shards.get(&shard)
    }

    /// What is known of every shard, in order.
    pub fn shards(&self) -> impl Iterator<Item = (&ShardId, &ShardRecord)> {
        self.shards.iter()
    }

    /// The newest events, oldest first; at most [`event::EVENTS_MAX`].
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.events.lines()
    }

    /// Whether this controller is switched off. See [`CONTROLLERS`] for the names.
    #[must_use]
    pub fn is_paused(&self, controller: &str) -> bool {
        self.paused.contains(controller)
    }

    /// Members wanted in each chain; 0 before the first command.
    #[must_use]
    pub const fn replicas_wanted(&self) -> usize {
        self.plan.replicas
    }

    /// The newest state that is known to be safe in the snapshot store; zero if none is.
    #[must_use]
    pub const fn snapshot_position(&self) -> ConfigPosition {
        self.history.stored()
    }

    /// Entries (chains, nodes, records, deltas, events) that this state does not share with an earlier one: what the
    /// commands between them copied.
    #[must_use]
    pub fn copied_since(&self, earlier: &Self) -> usize {
        let configs = self.config.as_ref().zip(earlier.config.as_ref());
        let seen = configs.map_or(0, |(now, then)| {
            now.chains.copied_since(&then.chains) + now.nodes.copied_since(&then.nodes)
        });
        seen + self.shards.copied_since(&earlier.shards)
            + self.history.copied_since(&earlier.history)
            + self.events.copied_since(&earlier.events)
    }

    /// The cluster config, in a command that needs a cluster; [`MasterState::change`] has looked.
    fn created_config(&self) -> &Arc<ClusterConfig> {
        self.config
            .as_ref()
            .expect("`change` refuses everything before there is a cluster")
    }

    fn chain(&self, shard: ShardId) -> Result<&ChainConfig, Refused> {
        let chain = self.created_config().chains.get(&shard);
        chain.ok_or(Refused::NoShard(shard))
    }

    /// The one place where what nodes see changes: one version on, by the items that nodes get.
    ///
    /// The items go through the very function that nodes apply them with, so that a delta cannot say anything else
    /// than what happened here.
    fn publish(&mut self, items: Vec<DeltaItem>) -> Delta {
        self.publish_in(self.position().generation, items)
    }

    /// The same, with the generation that begins with it.
    fn publish_in(&mut self, generation: Generation, items: Vec<DeltaItem>) -> Delta {
        let config = self
            .config
            .as_mut()
            .expect("`change` refuses everything before there is a cluster");
        let base = config.position;
        let delta = Delta {
            cluster: config.cluster,
            base,
            to: ConfigPosition {
                generation,
                version: base.version.next(),
            },
            items,
        };
        let verdicts = Arc::make_mut(config).apply(&delta);
        let taken = verdicts
            .as_ref()
            .is_ok_and(|all| all.iter().all(|one| *one == Ok(Acceptance::Newer)));
        assert!(
            taken,
            "C1: nodes take every item of a delta as a newer one: {verdicts:?}"
        );
        self.history.push(delta.clone());
        if self.has_mutant(Mutant::HistoryForgotten) {
            self.history.forget();
        }
        delta
    }

    fn log(&mut self, command: &Command, action: &str, subject: &str) {
        let version = self.position().version;
        self.events.write(command, action, subject, version);
    }
}

/// The config as JSON: shared in memory, a plain value in a snapshot.
mod shared {
    use std::sync::Arc;

    use catena_proto::config::ClusterConfig;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(
        config: &Option<Arc<ClusterConfig>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        config.as_deref().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Arc<ClusterConfig>>, D::Error> {
        Ok(Option::<ClusterConfig>::deserialize(from)?.map(Arc::new))
    }
}

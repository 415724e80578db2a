//! Applies commands and checks the properties that must hold after every command.

use std::collections::BTreeSet;

use catena_master::state::{Applied, ChainStep, Change, Command, Controller, MasterState, WallMs};
use catena_proto::access::Identity;
use catena_proto::config::{Acceptance, ChainConfig, ChainPhase, ClusterConfig, DeltaItem, Member};
use catena_proto::ids::{NodeId, ShardId};

/// A state that panics when a command violates a property.
#[derive(Default)]
pub(crate) struct CheckedState {
    pub(crate) state: MasterState,
    /// The authenticated operator of the next commands.
    pub(crate) actor: Option<Identity>,
    /// The initial state: empty or restored.
    first: MasterState,
    /// All commands applied.
    pub(crate) log: Vec<Command>,
    /// The config of a node at each version, built from deltas alone.
    pub(crate) seen: Vec<ClusterConfig>,
}

impl CheckedState {
    /// Replaces the state with a restored copy of itself.
    pub(crate) fn restore(&mut self) {
        let at = WallMs(1_000 * (self.log.len() as u64 + 1));
        self.state = self.state.restored(at).expect("it has chains");
        self.state.check_invariants();
        self.first = self.state.clone();
        self.log.clear();
        let config = self.state.config().expect("a cluster");
        self.seen = vec![(**config).clone()];
    }

    pub(crate) fn run(&mut self, by: Controller, cause: &str, change: Change) -> Applied {
        let at = WallMs(1_000 * (self.log.len() as u64 + 1));
        let command = Command {
            at,
            by,
            cause: cause.to_owned(),
            change,
        };
        self.apply(match &self.actor {
            Some(actor) => self.state.attributed(command, actor),
            None => command,
        })
    }

    pub(crate) fn apply(&mut self, command: Command) -> Applied {
        let before = self.state.clone();
        let applied = self.state.apply(&command);
        self.state.check_invariants();
        match &applied {
            Applied::Changed(delta) => self.follow(delta),
            Applied::Kept => assert_eq!(before.config(), self.state.config()),
            Applied::Refused(_) => assert_eq!(before, self.state, "a refusal leaves no trace"),
        }
        assert_events_are_logged(&before, &self.state, &command);
        crate::state::split::assert_split_rules(&before, &self.state);
        crate::state::merge::assert_merge_rules(&before, &self.state, &command);
        for (shard, record) in self.state.shards() {
            let after = chain(&self.state, *shard).expect("a record has a chain");
            if let Some(held) = chain(&before, *shard) {
                let was = before.shard(*shard).expect("it was there").in_sync();
                assert_chain_rules(held, after, was, record.in_sync(), &command);
            }
        }
        let mut twice = self.state.clone();
        let again = twice.apply(&command);
        assert!(
            !matches!(again, Applied::Changed(_)) && twice == self.state,
            "{command:?} proposed twice does something: {again:?}"
        );
        self.log.push(command);
        applied
    }

    /// Applies the delta to a node's previous config, and checks that it equals the master's.
    fn follow(&mut self, delta: &catena_proto::config::Delta) {
        let config = self.state.config().expect("it changed");
        let empty = ClusterConfig::empty(config.cluster);
        let mut node = self.seen.last().unwrap_or(&empty).clone();
        if self.seen.is_empty() {
            self.seen.push(empty);
        }
        let verdicts = node.apply(delta).expect("a delta fits its base");
        assert!(
            verdicts.iter().all(|v| *v == Ok(Acceptance::Newer)),
            "{verdicts:?}"
        );
        assert_eq!(node, **config, "the delta leads to what the master sees");
        let version = |c: &ClusterConfig| c.position.version;
        let mut expected = self.seen.last().map(version).unwrap_or_default().next();
        // The floors that a change entails get a version of their own, in the same delta.
        if matches!(delta.items[..], [_, .., DeltaItem::Floors(_)]) {
            expected = expected.next();
        }
        assert_eq!(version(&node), expected, "the version rises by one");
        self.seen.push(node);
    }

    /// Checks that one delta leads from every past version to the newest.
    pub(crate) fn assert_every_version_catches_up(&self) {
        let Some(newest) = self.state.config() else {
            return;
        };
        for held in &self.seen {
            let mut node = held.clone();
            let delta = self.state.delta_since(held.position).expect("not trimmed");
            assert_eq!(delta.base == delta.to, delta.items.is_empty());
            let mut stepwise = held.clone();
            for item in &delta.items {
                stepwise.apply_item(item).expect("it is valid");
                assert_eq!(stepwise.check(), Ok(()), "no ranges overlap after {item:?}");
            }
            node.apply(&delta).expect("a delta fits its base");
            assert_eq!(node, **newest, "from version {}", held.position.version);
        }
    }

    /// Checks that replaying the log gives the same state, even through a snapshot after each
    /// command.
    pub(crate) fn assert_replay_is_deterministic(&self) {
        let mut replica = self.first.clone();
        for command in &self.log {
            let text = serde_json::to_string(command).expect("a command is JSON");
            replica.apply(&serde_json::from_str(&text).expect("it deserializes"));
            let snapshot = serde_json::to_vec(&replica).expect("a state is JSON");
            let read: MasterState = serde_json::from_slice(&snapshot).expect("it deserializes");
            assert_eq!(read, replica, "a snapshot is the state");
            replica = read;
        }
        assert_eq!(replica, self.state);
    }
}

pub(crate) fn chain(state: &MasterState, shard: ShardId) -> Option<&ChainConfig> {
    state.config()?.chains.get(&shard)
}

fn assert_events_are_logged(before: &MasterState, after: &MasterState, command: &Command) {
    let newest = |state: &MasterState| state.events().next_back().map_or(0, |e| e.no);
    let fresh: Vec<u64> = after
        .events()
        .map(|e| e.no)
        .filter(|no| *no > newest(before))
        .collect();
    let dense: Vec<u64> = (newest(before) + 1..=newest(after)).collect();
    assert_eq!(fresh, dense);
    let quiet = matches!(command.change, Change::SnapshotStored(_));
    assert!(
        quiet || (before == after) == fresh.is_empty(),
        "a command logs an event exactly if it changes the state: {command:?}"
    );
}

/// Checks C1, M1, M2, M3 and C4, independently of the state machine's implementation.
fn assert_chain_rules(
    held: &ChainConfig,
    after: &ChainConfig,
    was: &BTreeSet<NodeId>,
    is: &BTreeSet<NodeId>,
    command: &Command,
) {
    assert_eq!(after.check(), Ok(()));
    if held == after {
        return;
    }
    if let Change::Adopt { .. } | Change::AdoptSplits { .. } | Change::Thaw { .. } = &command.change
    {
        assert!(after.epoch > held.epoch, "C1: epochs never go back");
        return;
    }
    if after.epoch > held.epoch.next() {
        // Only the end of a merge skips epochs, which `assert_merge_rules` checks.
        return;
    }
    assert_eq!(after.epoch, held.epoch.next(), "C1");
    if let Change::SplitShard { key, .. } = &command.change {
        assert_eq!(after.range.end.as_ref(), Some(key), "P1");
        assert_eq!(after.members, held.members, "P1");
        assert_eq!(was.len(), held.members.len(), "P1: every member is in sync");
        assert_eq!(is, was, "P1: the parent's members stay in sync");
        return;
    }
    assert_eq!(after.range, held.range);
    assert!(
        held.phase == ChainPhase::Creating || after.phase == ChainPhase::Serving,
        "C4: there is no way back to creating"
    );
    let stays = |m: &&Member| held.members.contains(m);
    let new: Vec<&Member> = after.members.iter().filter(|m| !stays(m)).collect();
    match &command.change {
        Change::BeginServing { .. } => {
            assert_eq!(held.members, after.members);
            assert_eq!(
                was.len(),
                held.members.len(),
                "C4: every member is confirmed"
            );
        }
        Change::ReconfigureChain { step, .. } => match step {
            ChainStep::Recover { node, .. } => {
                assert_eq!(command.by, Controller::Operator, "M3");
                assert_eq!(*is, BTreeSet::from([*node]), "M3");
            }
            ChainStep::Append { .. } => {
                assert_eq!(after.members[..held.members.len()], held.members, "M1");
                assert_eq!(after.members.len(), held.members.len() + 1, "M1");
                assert_eq!(was.len(), held.members.len(), "M1: every member is in sync");
                assert_eq!(is, was, "M1: the joiner is not in sync yet");
                assert_eq!(new[0].joined_epoch, after.epoch, "C4");
            }
            ChainStep::Remove(_) | ChainStep::Reissue => {
                assert!(new.is_empty(), "M1: no member is added");
                let order: Vec<&Member> = held
                    .members
                    .iter()
                    .filter(|m| after.members.contains(m))
                    .collect();
                assert_eq!(order, after.members.iter().collect::<Vec<_>>(), "M1");
                let left = was.iter().filter(|n| after.position(**n).is_some());
                assert_eq!(
                    *is,
                    left.copied().collect(),
                    "remaining members stay in sync"
                );
                assert!(
                    held.phase == ChainPhase::Creating
                        || held.members == after.members
                        || !is.is_empty(),
                    "M2: an in-sync member stays"
                );
            }
        },
        other => panic!("{other:?} changed a chain"),
    }
}

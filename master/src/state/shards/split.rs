//! Rule P1: splitting a shard, and the restrictions on both halves until the nodes have done so.
//!
//! One command narrows the parent and creates the child, with the same members and epoch. The child
//! starts without in-sync members, because it has no data until a node forks the parent's replica.
//! There is no abort: the nodes complete a split even without the masters.

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ChainPhase, DeltaItem, KeyRange};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::limits::{CONFIG_BYTES_MAX, KEY_BYTES_MAX, SHARDS_MAX};
use catena_proto::range::printable;
use serde::{Deserialize, Serialize};

use super::reconfigure::{named, outside, rule};
use crate::state::command::{Applied, Command, Controller, Refused};
use crate::state::ledger::Fact;
use crate::state::{MasterState, ShardRecord};

/// The total size of the shard boundaries beyond which split keys must be short. A config contains
/// each boundary twice, and needs the rest of its limit for short keys and the members.
const BOUNDARY_BYTES_MAX: usize = CONFIG_BYTES_MAX / 4;
/// The size of a split key that is always allowed.
const SHORT_KEY_BYTES_MAX: usize = 64;
const _: () = assert!(SHARDS_MAX * SHORT_KEY_BYTES_MAX < BOUNDARY_BYTES_MAX / 2);

/// A split that the nodes have not completed. It ends once the child has an in-sync member, and
/// every member of the child that is still in the parent is in sync in the child.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSplit {
    /// The shard that keeps the lower part of the range.
    pub parent: ShardId,
    /// The new shard, which has the upper part.
    pub child: ShardId,
}

impl MasterState {
    /// Returns the pending split of which `shard` is the parent or the child.
    #[must_use]
    pub fn pending_split(&self, shard: ShardId) -> Option<PendingSplit> {
        self.shards.get(&shard)?.split
    }

    /// Returns the members that a pending split waits for: those of both halves that are not in
    /// sync in the child yet.
    pub fn awaited_forks(&self, split: PendingSplit) -> impl Iterator<Item = NodeId> {
        let chain = |shard| self.config.as_ref()?.chains.get(&shard);
        let (parent, record) = (chain(split.parent), self.shards.get(&split.child));
        let members = chain(split.child)
            .into_iter()
            .flat_map(|chain| &chain.members);
        members.map(|member| member.node).filter(move |node| {
            parent.is_some_and(|chain| chain.position(*node).is_some())
                && record.is_some_and(|record| !record.in_sync.contains(node))
        })
    }

    /// Returns true if `node` must not be confirmed in sync in `shard` yet. A member that was
    /// repaired during a split lacks the child's keys, so it must not be the one that allows the
    /// removal of the others (M2) until the child has its own in-sync member.
    #[must_use]
    pub fn is_confirmation_deferred(&self, shard: ShardId, node: NodeId) -> bool {
        let record = self.shards.get(&shard);
        let record = record.filter(|record| record.ceded.contains(&node));
        let split = record
            .and_then(|record| record.split)
            .filter(|split| split.parent == shard);
        let child = split.and_then(|split| self.shards.get(&split.child));
        child.is_some_and(|record| record.in_sync.is_empty())
    }

    /// Returns the ID that the child of the next split gets. IDs are never reused.
    #[must_use]
    pub fn next_shard_id(&self) -> ShardId {
        let highest = self.shards.last().map(|(shard, _)| *shard);
        let retired = self
            .config
            .as_ref()
            .and_then(|config| config.retired.last());
        let highest = highest.max(retired.map(|(shard, _)| *shard));
        let highest = highest.max(self.shard_ids_skipped_to);
        ShardId::new(highest.map_or(0, ShardId::get).saturating_add(1))
    }

    /// Checks the preconditions of a split that depend neither on the key nor on reports.
    ///
    /// # Errors
    /// Names the precondition and the remedy.
    pub fn check_split(&self, shard: ShardId) -> Result<(), Refused> {
        let record = self.record(shard)?;
        let (config, chain) = (self.created_config(), self.chain(shard)?);
        self.check_not_frozen()?;
        self.check_supports_splits()?;
        self.check_not_splitting(shard)?;
        self.check_no_merge_wanted(shard)?;
        if config.chains.len() >= SHARDS_MAX {
            return Err(Refused::Invalid(format!(
                "the cluster already has the maximum of {SHARDS_MAX} shards: add capacity with \
                 larger nodes"
            )));
        }
        self.unsettled(chain, record).map_or(Ok(()), |obstacle| {
            let why =
                format!("shard {shard} {obstacle}: see `catena why chain/{shard}`, and retry");
            Err(rule("P1", why))
        })
    }

    /// Returns what keeps the range of a chain from changing, as text that follows "shard 1".
    pub(super) fn unsettled(&self, chain: &ChainConfig, record: &ShardRecord) -> Option<String> {
        let unsynced = outside(chain, &record.in_sync);
        Some(if chain.phase == ChainPhase::Creating {
            "is being created".to_owned()
        } else if !unsynced.is_empty() {
            format!("has members that are not in sync ({})", named(&unsynced))
        } else if self.created_config().floors.is_below(chain) {
            "has fewer copies than its min_copies".to_owned()
        } else if !self.created_config().learners_of(chain.shard).is_empty() {
            "has a learner".to_owned()
        } else if !record.moves.is_empty() {
            "is moving a member".to_owned()
        } else if !record.order.is_empty() || !record.stand_ins.is_empty() {
            "is being reordered".to_owned()
        } else {
            return None;
        })
    }

    pub(in crate::state) fn split_shard(
        &mut self,
        command: &Command,
        shard: ShardId,
        expected: Epoch,
        key: &Bytes,
    ) -> Result<Applied, Refused> {
        let held = self.chain_at(shard, expected)?;
        check_key(held, key)?;
        self.check_boundary_size(key)?;
        self.check_split(shard)?;
        // An operator may have added the pattern while the command was in flight.
        if command.by != Controller::Operator
            && let Some(group) = self.keep_together.declared_group_of(key)
        {
            return Err(Refused::Invalid(format!(
                "the keys with the prefix `{}` are kept together: only an operator may divide them",
                printable(&group.start)
            )));
        }
        let split = PendingSplit {
            parent: shard,
            child: self.next_shard_id(),
        };
        let half = |shard, start: &Bytes, end: Option<&Bytes>| ChainConfig {
            shard,
            epoch: held.epoch.next(),
            range: KeyRange {
                start: start.clone(),
                end: end.cloned(),
            },
            ..held.clone()
        };
        // The parent comes first, so that the ranges never overlap between two items.
        let items = vec![
            DeltaItem::Chain(half(split.parent, &held.range.start, Some(key))),
            DeltaItem::Chain(half(split.child, key, held.range.end.as_ref())),
            DeltaItem::Parent {
                child: split.child,
                parent: split.parent,
            },
        ];
        let record = ShardRecord {
            // The operator removed these nodes from the child's keys too.
            unwanted: self.record(shard)?.unwanted.clone(),
            // Such batches may use the keys of either half.
            single_shard_batch_at: self.record(shard)?.single_shard_batch_at,
            ..ShardRecord::default()
        };
        self.shards.insert(split.child, record);
        self.set_split(split, Some(split));
        let delta = self.publish(items);
        let annotated = command.with_cause(&format!(
            "{} (shard {} takes the keys from `{}`)",
            command.cause,
            split.child,
            printable(key)
        ));
        self.log(&annotated, "split", &format!("shard {shard}"));
        self.record_fact(command, Fact::Split);
        self.inherit_order(shard, split.child);
        Ok(Applied::Changed(delta))
    }

    /// Refuses a long split key once the boundaries take their share of the config.
    fn check_boundary_size(&self, key: &[u8]) -> Result<(), Refused> {
        let chains = self.created_config().chains.values();
        let sizes = chains.map(|chain| chain.range.start.len());
        if key.len() <= SHORT_KEY_BYTES_MAX
            || sizes.sum::<usize>() + key.len() <= BOUNDARY_BYTES_MAX
        {
            return Ok(());
        }
        Err(Refused::Invalid(format!(
            "the shard boundaries would exceed {BOUNDARY_BYTES_MAX} bytes: use a split key of at \
             most {SHORT_KEY_BYTES_MAX} bytes"
        )))
    }

    /// Ends the pending split of `shard` if it is complete.
    pub(in crate::state) fn settle_split(&mut self, command: &Command, shard: ShardId) {
        let Some(split) = self.pending_split(shard) else {
            return;
        };
        let child = self.shards.get(&split.child);
        let has_data = child.is_some_and(|record| !record.in_sync.is_empty());
        // No fork is awaited either once all members have left the parent. Their replicas may then
        // be the only ones with the child's keys, and the pending split keeps them from being
        // deleted.
        if has_data && self.awaited_forks(split).next().is_none() {
            self.set_split(split, None);
            let cause = format!("shard {} is in sync", split.child);
            let subject = format!("shard {}", split.parent);
            self.log(&command.with_cause(&cause), "split-done", &subject);
        }
    }

    /// Treats a split that a restored state learns of as pending, unless the chains show that the
    /// child has had data. The first reports end it if it is complete. Callers pass splits in the
    /// order of their children, because a later split proves that the earlier one had ended.
    pub(in crate::state) fn presume_pending(&mut self, split: PendingSplit) {
        for shard in [split.parent, split.child] {
            match self.pending_split(shard) {
                Some(later) if later.child > split.child => return,
                Some(earlier) => self.set_split(earlier, None),
                None => {}
            }
        }
        if self.may_be_unforked(split) {
            self.set_split(split, Some(split));
        }
    }

    /// Ends the splits that were pending in a backup, and that the adopted chains have outgrown.
    pub(in crate::state) fn drop_outgrown_splits(&mut self) {
        let splits = self.shards.values().filter_map(|record| record.split);
        let outgrown: Vec<_> = splits
            .filter(|split| !self.may_be_unforked(*split))
            .collect();
        for split in outgrown {
            self.set_split(split, None);
        }
    }

    /// Returns true if every member of the parent is in the child. That holds until the child has
    /// an in-sync member, because until then only the parent loses members, and neither gains any.
    fn may_be_unforked(&self, split: PendingSplit) -> bool {
        let (Ok(parent), Ok(child)) = (self.chain(split.parent), self.chain(split.child)) else {
            return false;
        };
        parent
            .members
            .iter()
            .all(|member| child.members.contains(member))
    }

    /// Ends the pending split of a shard that a restored state finds to be retired.
    pub(super) fn drop_split(&mut self, shard: ShardId) {
        if let Some(split) = self.pending_split(shard) {
            self.set_split(split, None);
        }
    }

    fn set_split(&mut self, halves: PendingSplit, split: Option<PendingSplit>) {
        for shard in [halves.parent, halves.child] {
            if let Some(record) = self.shards.get_mut(&shard) {
                record.split = split;
                record.ceded.clear();
            }
        }
    }

    /// Refuses to add a node to either half of a pending split, or to split it again.
    pub(in crate::state) fn check_not_splitting(&self, shard: ShardId) -> Result<(), Refused> {
        let Some(PendingSplit { parent, child }) = self.pending_split(shard) else {
            return Ok(());
        };
        Err(rule(
            "P1",
            format!(
                "shard {child} is still being split off from shard {parent}: see `catena why \
                 chain/{child}`, and retry"
            ),
        ))
    }

    /// Returns the shard that must be recovered before `shard` may be: the parent of a child that
    /// has no in-sync member. The child's data may still be in the parent's replicas.
    #[must_use]
    pub fn parent_to_recover(&self, shard: ShardId) -> Option<ShardId> {
        let split = self
            .pending_split(shard)
            .filter(|split| split.child == shard)?;
        let (parent, child) = (self.chain(split.parent).ok()?, self.chain(shard).ok()?);
        let is_empty = self.shards.get(&shard)?.in_sync.is_empty();
        let may_fork = self.awaited_forks(split).next().is_some();
        (is_empty && may_fork && parent.recovered <= child.recovered).then_some(split.parent)
    }

    pub(in crate::state) fn check_parent_recovered(&self, shard: ShardId) -> Result<(), Refused> {
        self.parent_to_recover(shard).map_or(Ok(()), |parent| {
            let why = format!(
                "shard {shard} gets its data from shard {parent}, whose split is pending: recover \
                 shard {parent} first"
            );
            Err(rule("P1", why))
        })
    }

    pub(in crate::state) fn check_supports_splits(&self) -> Result<(), Refused> {
        let level = self.created_config().level;
        if level >= Level::RELEASE_0_3 {
            return Ok(());
        }
        Err(Refused::Invalid(format!(
            "splits need protocol level 3, and the cluster is at level {level}: run catena 0.3 or \
             later on every master and registered node, and do not pause the rollout controller"
        )))
    }
}

/// Checks that a split at `key` leaves two ranges that are not empty.
fn check_key(chain: &ChainConfig, key: &[u8]) -> Result<(), Refused> {
    let (shard, range) = (chain.shard, &chain.range);
    let why = if key.len() > KEY_BYTES_MAX {
        format!("the split key exceeds {KEY_BYTES_MAX} bytes: use a prefix of it")
    } else if !range.contains(key) {
        format!(
            "the key `{}` is outside the range of shard {shard}: `catena chain list` shows the ranges",
            printable(key)
        )
    } else if key == range.start {
        format!(
            "shard {shard} already starts at the key `{}`: choose a greater key",
            printable(key)
        )
    } else {
        return Ok(());
    };
    Err(Refused::Invalid(why))
}

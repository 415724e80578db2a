//! The chain config in force, and the replica's position in it (rule C4).

use catena_proto::config::{ChainConfig, Member, Role};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::message::{Body, Message};

use crate::replica::mutant::ActiveMutant;
use crate::replica::{Identity, Mutant, Outputs, Send};

/// There is no config until one has become durable, and none after the replica was orphaned (P9).
#[derive(Clone, Debug)]
pub(in crate::replica) struct InForce {
    shard: ShardId,
    /// A durable config (C1).
    chain: Option<ChainConfig>,
    /// Our entry and role in `chain`, if we are a member. Cached because every step needs them.
    own_entry: Option<(Member, Role)>,
}

impl InForce {
    pub(in crate::replica) const fn none(shard: ShardId) -> Self {
        Self {
            shard,
            chain: None,
            own_entry: None,
        }
    }

    /// Puts a durable config in force, and finds our entry in it, which must name our disk too.
    pub(in crate::replica) fn new(chain: ChainConfig, id: &Identity, mutant: ActiveMutant) -> Self {
        let member = if mutant.is(Mutant::DiskIdIgnored) {
            chain.members.iter().find(|member| member.node == id.node)
        } else {
            chain.member(id.node, id.disk)
        };
        Self {
            shard: id.shard,
            own_entry: member.copied().zip(chain.role(id.node)),
            chain: Some(chain),
        }
    }

    pub(in crate::replica) const fn chain(&self) -> Option<&ChainConfig> {
        self.chain.as_ref()
    }

    /// P2: returns true if the config gives `key` to this shard.
    #[inline]
    pub(in crate::replica) fn accepts_key(&self, key: &[u8], mutant: ActiveMutant) -> bool {
        self.chain().is_some_and(|chain| {
            chain.range.contains(key)
                || (mutant.is(Mutant::WriteForWrongHalf) && key >= &chain.range.start[..])
        })
    }

    pub(in crate::replica) fn member(&self) -> Option<Member> {
        self.own_entry.map(|(member, _)| member)
    }

    pub(in crate::replica) fn role(&self) -> Option<Role> {
        self.own_entry.map(|(_, role)| role)
    }

    /// Returns the epoch in force; zero without a config.
    pub(in crate::replica) fn epoch(&self) -> Epoch {
        self.chain().map_or(Epoch::ZERO, |chain| chain.epoch)
    }

    /// Sends a message of the epoch in force.
    pub(in crate::replica) fn send(&self, to: NodeId, body: Body, out: &mut Outputs) {
        let message = Message {
            shard: self.shard,
            epoch: self.epoch(),
            body,
        };
        out.send.push(Send { to, message });
    }
}

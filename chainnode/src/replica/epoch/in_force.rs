//! The chain config in force, and the replica's position in it (rule C4).

use catena_proto::config::{ChainConfig, Member, Role};

use crate::replica::mutant::ActiveMutant;
use crate::replica::{Identity, Mutant};

/// The default has no config: none has become durable yet, or since the replica was orphaned (P9).
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct InForce {
    /// A durable config (C1).
    chain: Option<ChainConfig>,
    /// Our entry and role in `chain`, if we are a member. Cached because every step needs them.
    own_entry: Option<(Member, Role)>,
}

impl InForce {
    /// Finds our entry in `chain`. It must name our disk too, unless a mutant sets `ignores_disk`.
    pub(in crate::replica) fn new(chain: ChainConfig, id: &Identity, ignores_disk: bool) -> Self {
        let member = if ignores_disk {
            chain.members.iter().find(|member| member.node == id.node)
        } else {
            chain.member(id.node, id.disk)
        };
        Self {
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
}

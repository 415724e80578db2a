//! A fake storage node without data or I/O. It applies configs and reports like a real node, and
//! its replicas are always in sync.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use catena_master::node_model::NodeModel;
use catena_proto::config::{ChainConfig, ChainPhase, ConfigPosition, DeltaItem, Role, Settings};
use catena_proto::conversion::config::ParsedDelta;
use catena_proto::ids::{ClusterId, DiskId, NodeId, Seq};
use catena_proto::level::ProtocolRange;
use catena_proto::limits::LINK_SILENCE_MS_DEFAULT;
use catena_proto::report::{ItemRefused, LinkReport, NodeOpen, PushOutcome, ReplicaReport, Report};

use super::store::Snapshot;

/// The config state of one fake node.
#[derive(Debug)]
pub(super) struct FakeNode {
    /// The node's config, with only the chains that include this node.
    model: NodeModel,
    /// The source of the current config, as named in reports.
    source: &'static str,
    link_silence: Duration,
    /// The peers that have stopped, each with this node's uptime at its last frame.
    lost: BTreeMap<NodeId, Duration>,
}

impl FakeNode {
    pub(super) fn new(cluster: ClusterId, node: NodeId, disk: DiskId, zone: String) -> Self {
        // The masters probe this address, so it must be on loopback. Nothing listens there.
        let host = Ipv4Addr::from_bits(0x7f01_0000 + node.get() as u32);
        Self {
            model: NodeModel {
                zone,
                levels: ProtocolRange::of_this_build(env!("CARGO_PKG_VERSION")),
                ..NodeModel::new(cluster, node, disk, format!("{host}:1"))
            },
            source: "push",
            link_silence: Duration::from_millis(LINK_SILENCE_MS_DEFAULT),
            lost: BTreeMap::new(),
        }
    }

    pub(super) const fn node(&self) -> NodeId {
        self.model.id
    }

    pub(super) const fn position(&self) -> ConfigPosition {
        self.model.acked
    }

    pub(super) const fn link_silence(&self) -> Duration {
        self.link_silence
    }

    /// Makes the peers for which `is_lost` holds silent, from the uptime `since` on.
    pub(super) fn lose_peers(&mut self, is_lost: impl Fn(NodeId) -> bool, since: Duration) {
        let lost = self.model.peers().into_iter().filter(|peer| is_lost(*peer));
        self.lost = lost.map(|peer| (peer, since)).collect();
    }

    /// Returns true if a chain of this node has a member that has stopped.
    pub(super) fn is_blocked(&self) -> bool {
        self.model
            .chains
            .values()
            .any(|chain| self.has_lost_member(chain))
    }

    fn has_lost_member(&self, chain: &ChainConfig) -> bool {
        let mut members = chain.members.iter();
        members.any(|member| self.lost.contains_key(&member.node))
    }

    fn link(&self, peer: NodeId, uptime: Duration) -> LinkReport {
        let last_frame = self.lost.get(&peer).copied().unwrap_or(uptime);
        let silent = uptime.saturating_sub(last_frame);
        NodeModel::link(peer, Some(silent), self.link_silence)
    }

    /// Returns true if a link has gone down or become lost between two uptimes. A real node reports
    /// either at once.
    pub(super) fn has_link_changed(&self, from: Duration, to: Duration) -> bool {
        let state = |peer: &NodeId, uptime| {
            let link = self.link(*peer, uptime);
            (link.alive, link.is_lost(self.link_silence))
        };
        let mut lost = self.lost.keys();
        lost.any(|peer| state(peer, from) != state(peer, to))
    }

    /// Returns the number of serving chains that this node heads, except those with a lost member.
    pub(super) fn heads(&self) -> usize {
        let is_head = |chain: &&ChainConfig| {
            let role = chain.role(self.model.id);
            chain.phase == ChainPhase::Serving && matches!(role, Some(Role::Head | Role::Solo))
        };
        let headed = self.model.chains.values().filter(is_head);
        headed.filter(|chain| !self.has_lost_member(chain)).count()
    }

    /// Returns the first frame of a subscription.
    pub(super) fn open(&self) -> NodeOpen {
        self.model.open()
    }

    /// Applies a full config from the snapshot store, if it is newer.
    pub(super) fn apply_snapshot(&mut self, snapshot: &Snapshot) {
        let config = &snapshot.config;
        if config.position > self.model.acked {
            self.model.chains.clear();
            for chain in snapshot.chains_of(self.model.id) {
                self.apply_chain(chain);
            }
            self.apply_settings(&config.settings);
            self.model.advance_to(config.position);
            self.source = "snapshot";
        }
    }

    /// Applies a pushed delta. Returns `None` if its base is not the node's position.
    pub(super) fn apply_delta(&mut self, pushed: &ParsedDelta) -> Option<PushOutcome> {
        if pushed.delta.base != self.model.acked {
            return None;
        }
        for item in &pushed.delta.items {
            match item {
                DeltaItem::Chain(chain) => self.apply_chain(chain),
                DeltaItem::Settings(settings) => self.apply_settings(settings),
                _ => {}
            }
        }
        self.model.advance_to(pushed.delta.to);
        self.source = "push";
        let refused = pushed.refused.iter().map(|(index, why)| ItemRefused {
            index: *index,
            reason: why.to_string(),
        });
        Some(PushOutcome {
            to: pushed.delta.to,
            refused: refused.collect(),
        })
    }

    const fn apply_settings(&mut self, settings: &Settings) {
        self.model.settings.version = settings.version;
        self.link_silence = Duration::from_millis(settings.link_silence_ms);
    }

    fn apply_chain(&mut self, chain: &ChainConfig) {
        if chain.member(self.model.id, self.model.disk).is_some() {
            self.model.chains.insert(chain.shard, chain.clone());
        } else {
            self.model.chains.remove(&chain.shard);
        }
    }

    /// Builds the next report.
    pub(super) fn report(&mut self, uptime: Duration) -> Report {
        let replica = |chain: &ChainConfig| ReplicaReport {
            serving_reads: chain.phase == ChainPhase::Serving,
            ..self.model.replica(chain, Seq::ZERO)
        };
        let link = |peer| self.link(peer, uptime);
        Report {
            config_source: self.source.to_owned(),
            replicas: self.model.chains.values().map(replica).collect(),
            links: self.model.peers().into_iter().map(link).collect(),
            health: Some(Default::default()),
            ..self.model.next_report(uptime)
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{Delta, KeyRange, Member};
    use catena_proto::ids::{ConfigVersion, Epoch, Generation, ShardId};

    use super::*;

    fn at(version: u64) -> ConfigPosition {
        ConfigPosition {
            generation: Generation::new(1),
            version: ConfigVersion::new(version),
        }
    }

    fn chain(epoch: u64, nodes: &[u64]) -> ChainConfig {
        let member = |node: &u64| Member {
            node: NodeId::new(*node),
            disk: DiskId::new(u128::from(*node)),
            joined_epoch: Epoch::new(1),
        };
        ChainConfig {
            shard: ShardId::new(7),
            epoch: Epoch::new(epoch),
            range: KeyRange::all(),
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Seq::ZERO,
            members: nodes.iter().map(member).collect(),
        }
    }

    fn push(base: u64, to: u64, chain: ChainConfig) -> ParsedDelta {
        ParsedDelta {
            delta: Delta {
                cluster: ClusterId::new(1),
                base: at(base),
                to: at(to),
                items: vec![DeltaItem::Chain(chain)],
            },
            refused: Vec::new(),
        }
    }

    #[test]
    fn a_node_reports_its_chains_and_refuses_a_delta_after_a_gap() {
        let mut node = FakeNode::new(
            ClusterId::new(1),
            NodeId::new(2),
            DiskId::new(2),
            String::new(),
        );
        node.model.advance_to(at(1));
        assert_eq!(
            node.apply_delta(&push(2, 3, chain(4, &[1, 2]))),
            None,
            "a gap"
        );
        let outcome = node.apply_delta(&push(1, 3, chain(4, &[2, 1])));
        assert_eq!(outcome.map(|outcome| outcome.to), Some(at(3)));
        let report = node.report(Duration::ZERO);
        assert_eq!(report.effective, at(3));
        assert_eq!(report.replicas[0].epoch, Epoch::new(4));
        assert_eq!(report.links[0].fellow, NodeId::new(1));
        assert_eq!(node.heads(), 1);
        node.apply_delta(&push(3, 4, chain(5, &[1])));
        assert_eq!(node.report(Duration::ZERO).replicas, []);
    }

    #[test]
    fn a_lost_peer_is_reported_only_after_the_silence_and_blocks_its_chain_until_it_leaves() {
        let (me, disk) = (NodeId::new(2), DiskId::new(2));
        let mut node = FakeNode::new(ClusterId::new(1), me, disk, String::new());
        node.model.advance_to(at(1));
        node.apply_delta(&push(1, 2, chain(4, &[2, 1, 3])));
        let (since, silence) = (Duration::from_secs(5), node.link_silence());
        node.lose_peers(|peer| peer.get() == 1, since);
        let after = |halves: u32| since + silence * halves / 2;
        let mut alive = |at| Vec::from_iter(node.report(at).links.iter().map(|link| link.alive));
        assert_eq!(alive(after(2)), [true, true]);
        assert_eq!(alive(after(3)), [false, true]);
        let changes = [1, 2, 3, 4].map(|n| node.has_link_changed(after(n), after(n + 1)));
        assert_eq!(changes, [false, true, true, false]);
        assert_eq!((node.is_blocked(), node.heads()), (true, 0));
        node.apply_delta(&push(2, 3, chain(5, &[2, 3])));
        assert_eq!((node.is_blocked(), node.heads()), (false, 1));
    }
}

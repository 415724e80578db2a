//! The silent loss of one zone's nodes, and the time until the chains serve without them.

use std::sync::atomic::Ordering;

use catena_proto::ids::NodeId;
use tokio::time::Instant;

use super::{FakeFleet, FleetContext, NodeProgress};
use crate::live::nemesis::pattern::zone_of;

/// A zone whose nodes have stopped.
#[derive(Clone, Debug)]
pub(super) struct LostZone {
    zone: String,
    /// The time of their last frames.
    pub(super) since: Instant,
}

impl LostZone {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        zone_of(node.get()) == self.zone
    }
}

impl FleetContext {
    /// Waits until a zone is lost.
    pub(super) async fn lost_zone(&self) -> LostZone {
        let mut lost = self.lost.subscribe();
        let lost = lost.wait_for(Option::is_some).await;
        let lost = lost.ok().and_then(|lost| lost.clone());
        lost.expect("this context owns the sender")
    }
}

/// A fleet that has lost a zone.
#[derive(Debug)]
pub struct ZoneOutage<'a> {
    fleet: &'a FakeFleet,
    lost: LostZone,
}

impl<'a> ZoneOutage<'a> {
    /// Stops the nodes of `zone` permanently. Their peers notice only the silence.
    #[must_use]
    pub fn begin(fleet: &'a FakeFleet, zone: String) -> Self {
        let since = Instant::now();
        let lost = LostZone { zone, since };
        fleet.shared.lost.send_replace(Some(lost.clone()));
        Self { fleet, lost }
    }

    /// Returns the number of chains whose head runs, and has a config without a lost member.
    #[must_use]
    pub fn repaired_chains(&self) -> u64 {
        let survivors = self.survivors();
        survivors
            .map(|progress| progress.heads.load(Ordering::Relaxed))
            .sum()
    }

    /// Returns true if no running node has a config with a lost member.
    #[must_use]
    pub fn is_known_to_all(&self) -> bool {
        let mut survivors = self.survivors();
        survivors.all(|progress| progress.is_repaired.load(Ordering::Acquire))
    }

    fn survivors(&self) -> impl Iterator<Item = &NodeProgress> {
        let nodes = (1..).map(NodeId::new).zip(&self.fleet.shared.progress);
        nodes.filter_map(|(node, progress)| (!self.lost.contains(node)).then_some(progress))
    }
}

//! The ways in which a node's reports reach a leader that the node cannot dial: through a follower,
//! which relays its subscription, and through its peers, which forward its lost links.

use std::time::Duration;

use tonic::metadata::MetadataMap;

use crate::ids::NodeId;
use crate::report::LinkReport;

/// The maximum number of lost peers that a node names to each of its other peers. It bounds their
/// reports when a zone fails; a link that is left out counts as working.
pub const LOST_PEERS_MAX: usize = 16;

/// The metadata key of a subscription that lists the masters which its node cannot reach.
const UNREACHABLE: &str = "catena-unreachable";
/// The metadata key of the response to a subscription that a follower relays.
pub const RELAYED: &str = "catena-relayed";

/// Returns the peers that a node names as lost in its frames to the others.
#[must_use]
pub fn lost_peers(links: &[LinkReport], link_silence: Duration) -> Vec<NodeId> {
    let is_lost = |link: &&LinkReport| link.silent.is_none() || link.is_lost(link_silence);
    let lost = links.iter().filter(is_lost);
    lost.map(|link| link.fellow).take(LOST_PEERS_MAX).collect()
}

/// Asks a follower to relay a subscription if the master at `addr` is its leader.
pub fn add_unreachable(metadata: &mut MetadataMap, addr: &str) {
    // An address that is not ASCII cannot be dialed either, and so is no leader's.
    if let Ok(addr) = addr.parse() {
        metadata.append(UNREACHABLE, addr);
    }
}

/// Returns true if the node that sent `metadata` cannot reach the master at `addr`.
#[must_use]
pub fn is_unreachable(metadata: &MetadataMap, addr: &str) -> bool {
    let mut listed = metadata.get_all(UNREACHABLE).iter();
    listed.any(|listed| listed == addr)
}

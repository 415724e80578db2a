//! Links between nodes: transports, send queues, heartbeats and failure detection, RTT probes,
//! the spread of the access table, and the detection of duplicate processes.

pub(crate) mod access_gossip;
pub(crate) mod duplicates;
pub(crate) mod inbound;
pub(crate) mod isolation;
pub(crate) mod light_clients;
pub(crate) mod liveness;
pub(crate) mod outbound;
mod queue;
pub(crate) mod sentinels;
pub(crate) mod shared_requests;
pub(crate) mod tcp;

use std::sync::Arc;

use catena_security::Security;

use self::duplicates::Duplicates;
use self::liveness::Peers;
use crate::runtime::base::identity::{AdvertisedInfo, NodeIdentity};
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::DriverInbox;
use crate::runtime::storage::disk_watch::DiskWatch;

/// The state that links in both directions and the duplicate checks use.
pub(crate) struct PeerContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) advertised: AdvertisedInfo,
    pub(crate) security: Security,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) settings: Arc<CurrentSettings>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) duplicates: Arc<Duplicates>,
}

//! One master's attempt to connect to a node's port.

use std::io::ErrorKind;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::wire;
use catena_transport::connect_within;
use tokio::time::timeout;

use crate::control::ProbeOutcome;
use crate::state::MasterState;

/// The time limit of a TCP handshake, which nodes use among themselves too.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Opens a TCP connection to `node`, and closes it. The kernel accepts it however busy the node is.
pub(super) async fn connect(state: &MasterState, node: NodeId) -> ProbeOutcome {
    let Some(info) = state.config().and_then(|config| config.nodes.get(&node)) else {
        return ProbeOutcome::Inconclusive;
    };
    match timeout(CONNECT_TIMEOUT, connect_within(&info.addr, CONNECT_TIMEOUT)).await {
        Ok(Ok(socket)) => match (socket.local_addr(), socket.peer_addr()) {
            // A firewall usually lets a host reach itself. A loopback address has no other callers.
            (Ok(from), Ok(to)) if from.ip() != to.ip() || to.ip().is_loopback() => {
                ProbeOutcome::Connected
            }
            _ => ProbeOutcome::Inconclusive,
        },
        Ok(Err(error)) => match error.kind() {
            ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable => ProbeOutcome::Failed,
            // This master lacks a name server, a route or a file descriptor.
            _ => ProbeOutcome::Inconclusive,
        },
        Err(_) => ProbeOutcome::Failed,
    }
}

impl From<ProbeOutcome> for wire::ProbeOutcome {
    fn from(outcome: ProbeOutcome) -> Self {
        match outcome {
            ProbeOutcome::Inconclusive => Self::Inconclusive,
            ProbeOutcome::Connected => Self::Connected,
            ProbeOutcome::Failed => Self::Failed,
        }
    }
}

impl From<wire::ProbeOutcome> for ProbeOutcome {
    fn from(outcome: wire::ProbeOutcome) -> Self {
        match outcome {
            wire::ProbeOutcome::Inconclusive => Self::Inconclusive,
            wire::ProbeOutcome::Connected => Self::Connected,
            wire::ProbeOutcome::Failed => Self::Failed,
        }
    }
}

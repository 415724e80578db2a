//! The leader's way to nodes through its followers.
//!
//! A node that cannot reach the leader would be unknown to it, and get no config. So the leader
//! keeps a tunnel open to each follower, which accepts such a node's subscription on its behalf:
//!
//! ```text
//! node ──Control.Subscribe──▶ follower ◀──Relay.Tunnel── leader
//! ```
//!
//! The leader dials, as it does for Raft, so a tunnel works whenever the follower counts toward the
//! leader's majority. To the pure leader, a relayed subscription is like any other. The followers also
//! probe nodes' ports for the leader, from their own hosts.

pub(super) mod follower;
pub(super) mod leader;
mod probe;

use std::time::Duration;

use catena_proto::limits::CONFIG_BYTES_MAX;
use catena_proto::wire::tunnel_frame::Content;
use catena_proto::wire::{SubscriptionEnd, TunnelFrame};
use tonic::{Code, Status};

/// The maximum number of subscriptions in one tunnel. Further nodes cannot report, and their peers
/// report on them.
const RELAYED_MAX: usize = 2_048;
/// The interval between the leader's heartbeats on a tunnel.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The largest frame: a full config or a report of every shard, plus its envelope.
pub(super) const FRAME_BYTES_MAX: usize = CONFIG_BYTES_MAX + (1 << 20);

const fn frame(subscription_id: u64, content: Content) -> TunnelFrame {
    TunnelFrame {
        subscription_id,
        content: Some(content),
    }
}

fn end_of(status: &Status) -> Content {
    Content::End(SubscriptionEnd {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: status.details().to_vec().into(),
    })
}

fn status_of(end: SubscriptionEnd) -> Status {
    Status::with_details(Code::from(end.code), end.message, end.details)
}

//! The driver's inbox and the items in it. Other groups reach the replicas only through this queue.

use std::sync::Arc;

use catena_proto::batch::Change;
use catena_proto::config::ClusterConfig;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::op::{Command, WriteOp};
use tokio::sync::oneshot;

use crate::replica::{Input, PrereadRows, Request};
use crate::runtime::base::inbox::Inbox;

/// The queue of the driver task.
pub(crate) type DriverInbox = Inbox<Work>;

/// What the driver is asked to do.
#[derive(Debug)]
pub(crate) enum Work {
    /// Messages of one fellow, in order.
    Messages {
        from: NodeId,
        messages: Vec<catena_proto::message::Message>,
    },
    /// Clients' requests, each with its shard.
    Requests(Vec<(ShardId, Request)>),
    /// Any other inputs; they share a round.
    Inputs(Vec<(ShardId, Input)>),
    /// The stream to a fellow broke.
    LinkLost { to: NodeId },
    /// A newer cluster config was accepted by the node.
    Config(Arc<ClusterConfig>),
    /// The disk space plan admits other writes than before.
    DiskSpace,
    /// The node was asked to stop: what becomes of new writes; told when those before are answered.
    Leave(WriteMode, oneshot::Sender<()>),
    /// End.
    Stop,
}

/// What becomes of new writes for chains that this node heads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// They are executed.
    #[default]
    Accept,
    /// They wait for another head.
    Hold,
    /// They are refused: there will be none in time.
    Refuse,
}

impl DriverInbox {
    /// Hands a replica the outcome of something that it asked for, or that is bounded in another way.
    pub(crate) fn send_input(&self, shard: ShardId, input: Input) {
        self.push(Work::Inputs(vec![(shard, input)]));
    }
}

/// Bytes that a request takes in queues.
pub(crate) fn request_bytes(request: &Request) -> usize {
    let preread = request.prior.as_ref().map_or(0, PrereadRows::bytes);
    let fixed = size_of::<Request>() + preread;
    match &request.command {
        Command::Write { key, op } => {
            let value = match op {
                WriteOp::Put { value } | WriteOp::Cas { value, .. } => value.len(),
                WriteOp::Append { suffix } => suffix.len(),
                WriteOp::Delete | WriteOp::Incr { .. } => 0,
            };
            fixed + key.len() + value
        }
        Command::Batch(batch) => fixed + batch.count() * size_of::<Change>() + batch.bytes(),
        Command::OpenSession | Command::CloseSession(_) => fixed,
    }
}

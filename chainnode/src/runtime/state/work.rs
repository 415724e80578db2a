//! The driver's inbox and the items in it. Other parts of the runtime send inputs to the replicas
//! only through this queue.

use std::sync::Arc;

use catena_proto::config::{ClusterConfig, KeyRange};
use catena_proto::ids::{NodeId, ShardId};
use catena_shares::{Demand, Share};
use tokio::sync::oneshot;

use crate::replica::{Input, Submission, TransactionInput};
use crate::runtime::base::inbox::Inbox;

/// The queue of the driver task.
pub(crate) type DriverInbox = Inbox<Work>;

/// An item in the driver's inbox.
#[derive(Debug)]
pub(crate) enum Work {
    /// Messages from one peer, in order.
    Messages {
        from: NodeId,
        messages: Vec<catena_proto::message::Message>,
    },
    /// Writes of a client.
    Requests(Writes),
    /// Other replica inputs, which are processed in one round.
    Inputs(Vec<(ShardId, Input)>),
    /// A response for a transaction, which joins the shard's others of the round.
    Transaction(ShardId, Box<TransactionInput>),
    /// A scan asks the head of `range` to pause its writes (T12). `begun` fires once it has.
    Pause {
        id: u64,
        range: KeyRange,
        begun: oneshot::Sender<()>,
    },
    /// Ends the pause with this ID.
    Resume(u64),
    /// The stream to a peer broke.
    LinkLost { to: NodeId },
    /// The node accepted a newer cluster config.
    Config(Arc<ClusterConfig>),
    /// A fence has changed the mode of the node.
    Mode,
    /// The log has no entry left of these replicas, which have ended.
    Forget(Vec<ShardId>),
    /// The disk space plan changed which writes are admitted.
    DiskSpace,
    /// A graceful shutdown sets the write mode. The sender fires once earlier writes have their
    /// replies.
    Leave(WriteMode, oneshot::Sender<()>),
    /// Ends the driver.
    Stop,
}

/// The writes of one frame or call.
#[derive(Debug)]
pub(crate) struct Writes {
    pub(crate) requests: Vec<(ShardId, Submission)>,
    /// Pays for their memory until they have passed the write window.
    pub(crate) share: Share,
    /// The demand of their party. `None` for a write that the head has sent back for newer rows,
    /// which a second wait would outdate again.
    pub(crate) demand: Option<Demand>,
}

/// The treatment of new writes for chains that this node heads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// Execute new writes normally.
    #[default]
    Accept,
    /// Hold new writes until their chain has a new head.
    Hold,
    /// Refuse new writes, because no new head will be ready in time.
    Refuse,
}

impl DriverInbox {
    /// Sends an input to a replica, bypassing the inbox limit. For completions and other inputs
    /// that are bounded elsewhere.
    pub(crate) fn send_input(&self, shard: ShardId, input: Input) {
        self.push(Work::Inputs(vec![(shard, input)]));
    }
}

//! A pipe's share of the node: the cost of its frames, its time on the worker, and its writes'
//! entry into the driver.

use std::pin::pin;
use std::task::{Context, Poll};

use catena_proto::ids::ShardId;
use catena_shares::{Demand, REQUEST_COST};

use super::Connection;
use crate::replica::{Refusal, Submission};
use crate::runtime::base::inbox::Full;

impl Connection {
    /// Records the cost of `count` requests that have `bytes` in all.
    pub(super) fn weigh(&mut self, count: usize, bytes: usize) {
        let cost = bytes + count * REQUEST_COST;
        self.demand = self.ctx.traffic.weigh(self.sender.source(), cost);
        self.must_yield = self.demand == Demand::Heavy;
    }

    /// Gives up the worker once after a heavy party's frame. A task that only woke itself would
    /// run again before the runtime has polled the other clients' sockets.
    pub(super) fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if std::mem::take(&mut self.must_yield) {
            return pin!(tokio::task::yield_now()).poll(context);
        }
        Poll::Ready(())
    }

    /// Passes new writes to the driver, or refuses them.
    pub(super) fn submit(&mut self, writes: Vec<(ShardId, Submission)>) {
        if !writes.is_empty() {
            self.submit_with(Some(self.demand), writes);
        }
    }

    /// Like [`Self::submit`]. `demand` is `None` for a write that the head has sent back.
    pub(super) fn submit_with(
        &mut self,
        demand: Option<Demand>,
        writes: Vec<(ShardId, Submission)>,
    ) {
        let Err(Full(writes)) = self.ctx.submit(self.sender.party(), demand, writes) else {
            return;
        };
        for (shard, write) in writes {
            let refusal = Refusal::Overloaded { shard };
            self.refuse_write(&write, self.ctx.refusals.for_client(shard, &refusal));
        }
    }
}

//! Attempts whose response is late. The node may be silent or wait for its disk, and then cannot say
//! that it has been removed. Other nodes can.

#![allow(clippy::disallowed_methods, reason = "runtime: timers")]

use catena_proto::call::CallResponse;
use tokio::time::{Instant, sleep};

use crate::context::ClientContext;
use crate::limits::{LATE_AFTER, LATE_REFRESH_FAST_FOR, LATE_REFRESH_INTERVAL, LATE_REFRESH_PAUSE};
use crate::node::Node;
use crate::pipe::Call;
use crate::plan::retry::AttemptError;
use crate::routing::topology::ChainHandle;

impl ClientContext {
    /// Waits for an attempt at `node`, and gives up if it is late and the node has left `chain`.
    pub(crate) async fn unless_removed<T>(
        &self,
        chain: &ChainHandle,
        node: &Node,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        let removed = async {
            sleep(LATE_AFTER).await;
            self.wait_for_removal(chain, node).await;
        };
        tokio::select! {
            biased;
            result = attempt => result,
            () = removed => Err(AttemptError::Silent),
        }
    }

    /// Like [`Self::unless_removed`], for a call on a pipe that is already late.
    pub(crate) async fn finish_late(
        &self,
        chain: &ChainHandle,
        node: &Node,
        mut call: Call<'_>,
    ) -> Result<CallResponse, AttemptError> {
        tokio::select! {
            biased;
            result = &mut call => result,
            () = self.wait_for_removal(chain, node) => Err(call.abandon()),
        }
    }

    async fn wait_for_removal(&self, chain: &ChainHandle, node: &Node) {
        let _late = node.mark_late();
        let mut changed = self.topology.env().changed.subscribe();
        let is_member = |newest: &ChainHandle| newest.member_ids().any(|id| id == node.id());
        let removed = async {
            while (self.topology.chain_of(chain.shard)).is_none_or(|newest| is_member(&newest)) {
                // The sender outlives this call.
                drop(changed.changed().await);
            }
        };
        let refreshing = async {
            let mut period = node.refreshing.lock().await;
            loop {
                let now = Instant::now();
                let unbroken = period
                    .take()
                    .filter(|last| now - last.end < LATE_REFRESH_FAST_FOR);
                let since = unbroken.map_or(now, |last| last.start);
                *period = Some(since..now);
                if now - since >= LATE_REFRESH_FAST_FOR {
                    sleep(LATE_REFRESH_PAUSE).await;
                }
                self.refresher.want(&chain.range.start);
                sleep(LATE_REFRESH_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = removed => {}
            () = refreshing => {}
        }
    }
}

//! Attempts whose response is late. The node may be silent or wait for its disk, and then cannot
//! report that it has been removed. Other nodes can.

#![allow(clippy::disallowed_methods, reason = "runtime: timers")]

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use catena_proto::call::CallResponse;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::context::ClientContext;
use crate::limits::{LATE_REFRESH_FAST_FOR, LATE_REFRESH_INTERVAL, LATE_REFRESH_PAUSE};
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
        late_after: Duration,
        attempt: impl Future<Output = Result<T, AttemptError>>,
    ) -> Result<T, AttemptError> {
        let removed = async {
            sleep(late_after).await;
            self.wait_for_removal(chain, node).await;
        };
        tokio::select! {
            biased;
            result = attempt => result,
            () = removed => Err(AttemptError::Silent),
        }
    }

    /// Like [`Self::unless_removed`], for a call on a pipe of `node`.
    ///
    /// It is not `async`, because each level of `await` copies the response.
    pub(crate) fn finish_call<'a>(
        &'a self,
        chain: &'a ChainHandle,
        node: &'a Node,
        mut call: Call<'a>,
    ) -> impl Future<Output = Result<CallResponse, AttemptError>> + use<'a> {
        let mut late: Option<BoxFuture<'a, _>> = None;
        poll_fn(move |context| {
            loop {
                let may_be_late = call.is_submitted();
                let polled = match &mut late {
                    None => call.poll_unpin(context),
                    Some(late) => late.poll_unpin(context),
                };
                match &polled {
                    Poll::Ready(Err(AttemptError::NotSent(_))) => node.want(),
                    Poll::Pending if may_be_late => {
                        if let Some(call) = call.take_if_late() {
                            late = Some(self.finish_late(chain, node, call).boxed());
                            continue;
                        }
                    }
                    Poll::Ready(_) | Poll::Pending => {}
                }
                return polled;
            }
        })
    }

    async fn finish_late(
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
            let newest = || self.topology.chain_for(&chain.range.start);
            while newest().is_none_or(|newest| is_member(&newest)) {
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

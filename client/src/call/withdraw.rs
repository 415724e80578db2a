//! The withdrawal of a write that gives up after an attempt without a response (rule E3).

use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::WriteResponse;
use catena_proto::conversion::frames::CallBodyRef;
use catena_proto::op::{Command, RequestId};
use catena_proto::withdrawal::{is_withdrawn, withdrawal};

use super::execute::written;
use crate::Error;
use crate::context::{ClientContext, Operation};
use crate::limits::REQUEST_OVERHEAD_BYTES_MAX;
use crate::plan::retry::needs_withdrawal;

/// A write that has given up.
pub(super) struct Abandoned<'a> {
    pub(super) command: &'a Command,
    pub(super) key: &'a Bytes,
    pub(super) request: RequestId,
    /// The number of results without a position when the write began.
    pub(super) follows: u64,
    pub(super) error: Error,
}

impl ClientContext {
    /// Returns the definite result of a write, or else its error. With `patience`, any unknown
    /// outcome is settled, for that much longer than the write's timeout.
    pub(super) async fn withdraw(
        &self,
        op: &mut Operation,
        write: Abandoned<'_>,
        patience: Duration,
    ) -> Result<WriteResponse, Error> {
        let is_wanted = needs_withdrawal(&write.error) || !patience.is_zero();
        let cause = match write.error {
            Error::Unknown(cause) if is_wanted => cause,
            error => return Err(error),
        };
        op.prolong(patience);
        let (key, request, command) = (write.key, write.request, withdrawal(write.key));
        loop {
            let chain = self.topology.chain_for(key);
            let node = chain.as_deref().and_then(|chain| self.writer(chain, op));
            let (Some(chain), Some(node)) = (&chain, node) else {
                match self.handle_missing_route(op, key, chain.as_deref()).await {
                    Ok(_) => continue,
                    Err(_) => return Err(Error::Unknown(cause)),
                }
            };
            let now = op.now();
            let until = op.attempt_deadline(now);
            let result = if chain.is_head(node.id()) {
                let body = CallBodyRef::Command(&command, Some(&request));
                let weight = 2 * key.len() + 3 * REQUEST_OVERHEAD_BYTES_MAX;
                let response = self.pipe_call(chain, node, body, weight, now..until).await;
                response.and_then(|response| written(chain.shard, response))
            } else {
                self.write_unary((chain, node), command.clone(), Some(request), None, until)
                    .await
            };
            let failure = match result {
                Ok(response) if is_withdrawn(&response.outcome) => {
                    return Err(Error::Failed(cause));
                }
                Ok(response) => {
                    self.observe_outcome(chain, (write.command, key), &response, write.follows);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            let step = self.handle_failure(op, failure, key, chain, node.id());
            if step.await.is_err() {
                return Err(Error::Unknown(cause));
            }
        }
    }
}

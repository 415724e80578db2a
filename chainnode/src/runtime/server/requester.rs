//! The caller and the deadline of a `Kv` call, which stay with it when it is forwarded.

use catena_proto::access::{Action, SessionOwner};
use catena_proto::conversion::write::WriteOrBatch;
use catena_proto::errors::Refusal;
use catena_proto::op::Command;
use catena_proto::time::Mono;
use catena_security::Caller;
use tonic::Request;

use super::measured::mark_forwarded;
use crate::runtime::base::clock;
use crate::runtime::base::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX};

/// The caller of a call, and the time until which it waits.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub(crate) caller: Caller,
    /// The owner of the sessions that the caller opens and uses.
    pub(crate) owner: Option<SessionOwner>,
    pub(crate) deadline: Mono,
}

impl Requester {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let caller = Caller::of(request);
        Self {
            owner: caller.session_owner(),
            caller,
            deadline: deadline(request),
        }
    }

    /// Checks the grants for a unary write. One that returns the previous value has been parsed
    /// into a batch that reads its key.
    pub(crate) fn authorize_write(&self, call: &WriteOrBatch) -> Result<(), Refusal> {
        let command = match call {
            WriteOrBatch::Write(call) => Command::Write {
                key: call.key.clone(),
                op: call.op.clone(),
            },
            WriteOrBatch::Batch(call) => Command::Batch(call.batch.clone()),
        };
        self.caller.authorize(Action::Command(&command))
    }

    /// Returns the request that forwards `message` on behalf of the caller.
    pub(crate) fn forwarded<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(clock::until(self.deadline));
        self.caller.forward(request.metadata_mut());
        mark_forwarded(request.metadata_mut());
        request
    }
}

/// Returns the deadline of a call, from its `grpc-timeout` header.
fn deadline<T>(request: &Request<T>) -> Mono {
    let parsed = catena_transport::call_timeout(request.metadata().as_ref());
    clock::now().plus(parsed.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX))
}

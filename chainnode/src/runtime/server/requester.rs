//! The caller and the deadline of a `Kv` call, which stay with it when it is forwarded.

use std::time::Duration;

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
    let text = request
        .metadata()
        .get("grpc-timeout")
        .and_then(|v| v.to_str().ok());
    let parsed = text.and_then(|text| {
        let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        let number: u64 = number.parse().ok()?;
        let nanos = match unit {
            "H" => 3_600_000_000_000,
            "M" => 60_000_000_000,
            "S" => 1_000_000_000,
            "m" => 1_000_000,
            "u" => 1_000,
            "n" => 1,
            _ => return None,
        };
        Some(Duration::from_nanos(number.saturating_mul(nanos)))
    });
    clock::now().plus(parsed.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX))
}

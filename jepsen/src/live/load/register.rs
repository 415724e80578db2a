//! The register workload: all single-key operations, by many clients on few keys.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::ids::Seq;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::operation::{Expect, Op, Outcome, Response};

/// Number of keys in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 3;
/// Requests per key before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 300;

/// The key, value and version of a client's last read, for its next condition.
type Seen = Option<(Bytes, Option<Bytes>, Option<Seq>)>;

/// Reads, writes, swaps and deletes until the segment ends.
pub(super) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    let mut seen: Seen = None;
    while worker.should_continue().await {
        let key = keys.draw(&mut worker.rng);
        let op = match worker.rng.below(20) {
            0..9 => Op::Get,
            9..15 => Op::Put {
                value: worker.fresh_value(),
            },
            15 => Op::Delete,
            _ => Op::Cas {
                expect: condition(&mut worker, &key, &seen),
                value: worker.fresh_value(),
            },
        };
        if let Outcome::Ok(Response::Read { value, version }) = worker.invoke(key.clone(), op).await
        {
            seen = Some((key, value, version));
        }
    }
}

/// Returns a condition that was recently true if possible, so that swaps both succeed and fail.
fn condition(worker: &mut Worker, key: &Bytes, seen: &Seen) -> Expect {
    match seen {
        Some((of, Some(value), Some(version))) if of == key => {
            if worker.rng.one_in(2) {
                Expect::Value(value.clone())
            } else {
                Expect::Version(*version)
            }
        }
        _ => Expect::Absent,
    }
}

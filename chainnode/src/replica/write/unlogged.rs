//! Batches that only read, at a head below its floor (rule F2).
//!
//! A batch is normally logged even if it changes nothing, because its commit proves that the head
//! was still in charge. Below the floor nothing new can be disclosed, yet clients read with batches:
//! for a snapshot of several keys, or an exact TTL. The head then uses its lease as that proof.

use bytes::Bytes;
use catena_proto::transaction::batch_of;
use catena_proto::withdrawal::is_withdrawal;

use super::batch::{RecordContext, decide_batch};
use crate::replica::Writer;
use crate::replica::{KeyState, Refusal, Reply, Request};

impl Writer<'_> {
    /// Returns the reply to a batch that changes nothing, like a linearizable read of its keys.
    /// Returns `None` for any other request, and if such a read would have to wait.
    pub(super) fn read_without_record(&self, request: &Request) -> Result<Option<Reply>, Refusal> {
        let Some((batch, point)) = batch_of(&request.command).zip(self.read_point) else {
            return Ok(None);
        };
        let is_pending = |key: &Bytes| {
            let state = point.key_state(key, self.overlay, self.transactions);
            matches!(state, KeyState::WaitFor(_))
        };
        let is_readable = batch.changes.is_empty()
            && batch.otherwise.is_empty()
            // E3: only its record keeps a late attempt from being executed.
            && !is_withdrawal(batch)
            && !self.needs_queue_or_coordinator(&request.command)
            && !batch.keys().any(is_pending);
        if !is_readable {
            return Ok(None);
        }
        self.check_shard_of(batch.keys())?;
        let context = RecordContext {
            at: self.batch.at,
            seq: point.readable,
            full_value_max: self.full_value_max,
            sealed: self.sealed,
        };
        let current = |key: &Bytes| self.current(key, request.prior.as_ref());
        let decided = decide_batch(batch, context, self.stamps, current)?;
        let reply = Reply::done(request.reply_to, decided.outcome, decided.found);
        Ok(Some(reply))
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::batch::Batch;
    use catena_proto::op::Command;
    use catena_proto::withdrawal::withdrawal;

    use super::Refusal;
    use crate::sim::{World, execute};

    #[test]
    fn a_head_below_its_floor_serves_a_read_but_no_withdrawal() {
        let mut world = World::default();
        for line in ["nodes 1", "chain 1", "min-copies 2", "run 3000"] {
            execute(&mut world, line).expect("a valid command");
        }
        let reads = vec!["k".into()];
        world.submit(
            1,
            None,
            Command::Batch(Batch {
                reads,
                ..Batch::default()
            }),
        );
        world.submit(1, None, withdrawal(&"k".into()));
        let replies = &world.replies[..];
        assert!(
            matches!(
                replies,
                [(_, Ok(_)), (_, Err(Refusal::TooFewCopies { .. }))]
            ),
            "{replies:?}"
        );
    }
}

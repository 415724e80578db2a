//! `MGET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK` with keys that do not fit one transaction. They run
//! in parts, each of which is atomic.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_client::{Cause, Error};

use super::Executor;
use super::failure::Failure;
use crate::commands::{Call, Effect, Keys};
use crate::limits::{GROUP_OPS_MAX, REPLY_BYTES_MAX};
use crate::memory::Charge;
use crate::reply::Reply;
use crate::transaction::Unit;

/// Returns the number of keys of this command that fit one batch.
fn keys_max(call: &Call) -> usize {
    GROUP_OPS_MAX / if call.effect() == Effect::Read { 1 } else { 2 }
}

impl Executor {
    /// Returns true if the command may be split, and is not known to fit one transaction.
    pub(super) fn must_split(&self, call: &Call) -> bool {
        let shard = |row: Option<&Bytes>| Some(self.store.locate(row?)?.shard);
        let keys = call.args().len() - 1;
        call.spec().keys == Keys::All
            && keys > 1
            && (keys > keys_max(call)
                || shard(call.rows().min())
                    .is_none_or(|first| shard(call.rows().max()) != Some(first)))
    }

    pub(super) async fn run_split(&self, call: &Call) -> Reply {
        let mut count = 0;
        let result = self.run_parts(call, &mut count).await;
        result.unwrap_or_else(|error| match error {
            Reply::Error(why) if call.effect() != Effect::Read && count > 0 => {
                let why = String::from_utf8_lossy(&why);
                let why = format!("{count} keys were deleted, and then: {why}");
                Failure::Sdk(Error::Unknown(Cause::Interrupted(why)))
                    .reply(&self.resources.counters)
            }
            error => error,
        })
    }

    /// Adds the counts that the parts return to `count`.
    async fn run_parts(&self, call: &Call, count: &mut i64) -> Result<Reply, Reply> {
        let fail = |failure: Failure| failure.reply(&self.resources.counters);
        let rows = &call.args()[1..];
        let (mut values, mut bytes) = (Vec::new(), 0);
        let mut charge = Charge::new(&self.resources.budget);
        for positions in self.by_shard(rows).await.map_err(fail)? {
            for part in positions.chunks(keys_max(call)) {
                let part_rows = part.iter().map(|position| rows[*position].clone());
                let unit = Unit::Call(Call::of_rows(call.spec(), part_rows));
                let reply = self.run_in_lane(vec![unit]).await.replies.swap_remove(0);
                bytes += reply.weight();
                charge.set(bytes);
                match reply {
                    Reply::Integer(more) => *count += more,
                    Reply::Array(_) if bytes > REPLY_BYTES_MAX => {
                        return Err(fail(Failure::TooLarge));
                    }
                    Reply::Array(found) => {
                        values.resize(rows.len(), Reply::Null);
                        part.iter()
                            .zip(found)
                            .for_each(|(position, value)| values[*position] = value);
                    }
                    error => return Err(error),
                }
            }
        }
        Ok(match values.is_empty() {
            true => Reply::Integer(*count),
            false => Reply::Array(values),
        })
    }

    /// Groups the positions of rows by shard.
    async fn by_shard(&self, rows: &[Bytes]) -> Result<Vec<Vec<usize>>, Failure> {
        let client = self.store.client().await?;
        let mut shards = BTreeMap::<_, Vec<usize>>::new();
        for (position, row) in rows.iter().enumerate() {
            if client.locate(row).is_none() {
                // A read makes the client learn the route.
                client.get(row.clone()).await?;
            }
            let shard = client.locate(row).map(|at| at.shard);
            shards.entry(shard).or_default().push(position);
        }
        Ok(shards.into_values().collect())
    }
}

//! Simulated clients that ask for the stamp of a key, and make it the condition of a batch (Q9).

use bytes::Bytes;
use catena_proto::batch::{Change, ChangeOp, Condition};
use catena_proto::ids::Seq;
use catena_proto::op::{Command, Expect, Outcome};
use catena_proto::transaction::Transaction;
use catena_proto::turn::GrantRequest;

use super::world::World;
use crate::replica::Reply;

impl World {
    /// Plays `at NODE stamp KEY` and `at NODE use REQUEST put KEY`.
    pub(in crate::sim) fn play_stamps(&mut self, words: &[&str]) -> Option<()> {
        match *words {
            ["at", n, "stamp", key] => {
                let (n, key) = (n.parse().ok()?, Bytes::from(key.to_owned()));
                let (shard, number) = (self.shard_at(n, &key), self.next_request());
                self.log(&format!("  #{number}"));
                self.ledger.stamps.requests.insert(number, None);
                let command = Command::Turn(GrantRequest::Stamp {
                    key,
                    no_wait: false,
                });
                self.within(shard, |world| world.submit(n, None, command));
            }
            ["at", n, "use", request, "put", key] => {
                self.use_stamp(
                    n.parse().ok()?,
                    request.parse().ok()?,
                    key.to_owned().into(),
                );
            }
            _ => return None,
        }
        Some(())
    }

    /// Keeps the stamp that a reply may grant. Returns true if it grants one.
    pub(super) fn receive_stamp(&mut self, reply: &Reply) -> bool {
        let now = self.ledger.now();
        let request = self.ledger.stamps.requests.get_mut(&reply.to.request);
        let (Some(granted), Ok(Outcome::Granted(token))) = (request, &reply.result) else {
            return false;
        };
        *granted = Some((Seq::new(token.id), now));
        true
    }

    /// Sends a batch that gives `target` a unique value, if the stamp of `request` still holds.
    fn use_stamp(&mut self, n: u64, request: u64, target: Bytes) {
        let (Some(Command::Turn(request)), Some(&Some((stamp, since)))) = (
            self.requests.get(&request),
            self.ledger.stamps.requests.get(&request),
        ) else {
            return self.log("  no stamp to use");
        };
        let (key, number) = (request.first_key().clone(), self.next_request());
        let shard = self.shard_at(n, &key);
        let scope = if shard == self.shard_at(n, &target) {
            "within a shard"
        } else {
            "across shards"
        };
        self.log(&format!("  #{number} uses a stamp {scope}"));
        let value = Bytes::from(format!("stamped-{number}"));
        let row = (target.clone(), value.clone());
        self.ledger.stamps.batches.insert(row, (key.clone(), since));
        let (expect, op) = (Expect::Version(stamp), ChangeOp::Put { value, ttl: None });
        let mut transaction = Transaction::default();
        transaction.batch.conditions.push(Condition { key, expect });
        transaction.batch.changes.push(Change { key: target, op });
        let command = Command::Transaction(transaction);
        self.within(shard, |world| world.submit(n, None, command));
    }
}

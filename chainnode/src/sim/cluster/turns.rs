//! Simulated clients that hold turns, and send the batches that they compute from those rows.

use bytes::Bytes;
use catena_proto::batch::{Change, ChangeOp, Condition};
use catena_proto::op::{Command, Expect, Outcome};
use catena_proto::transaction::Transaction;
use catena_proto::turn::{GrantRequest, Queueing, Turn};

use super::world::World;
use crate::replica::Reply;

impl World {
    /// Returns the text of a reply for the transcript, and keeps the turn that it may grant.
    pub(super) fn receive_reply(&mut self, reply: &Reply) -> String {
        if self.receive_stamp(reply) {
            return "stamped".to_owned();
        }
        match &reply.result {
            Ok(Outcome::Granted(token)) => {
                let granted = (*token, reply.found.clone());
                self.exchange.granted.insert(reply.to.request, granted);
                let rows = reply.found.iter().flatten().map(|row| match row {
                    Some(row) => {
                        format!(", {} (version {})", row.value.escape_ascii(), row.version)
                    }
                    None => ", absent".to_owned(),
                });
                format!(
                    "granted at commit {}{}",
                    token.committed,
                    String::from_iter(rows)
                )
            }
            Ok(outcome) => format!("{outcome:?}"),
            Err(refusal) => format!("refused: {refusal}"),
        }
    }

    /// Plays `at NODE use REQUESTS` and `at NODE renew REQUEST`.
    pub(in crate::sim) fn play_turns(&mut self, words: &[&str]) -> Option<()> {
        match *words {
            ["at", n, "use", requests] => self.use_turns(n.parse().ok()?, requests),
            ["at", n, "renew", request] => {
                self.renew_turn(n.parse().ok()?, request.parse().ok()?);
                Some(())
            }
            _ => None,
        }
    }

    /// Repeats a request for a turn with the token that it has got.
    fn renew_turn(&mut self, n: u64, number: u64) {
        let (Some(Command::Turn(GrantRequest::Turn(request))), Some((token, _))) = (
            self.requests.get(&number),
            self.exchange.granted.get(&number),
        ) else {
            return self.log("  no turn to renew");
        };
        let mut renewal = request.clone();
        renewal.renew = Some(*token);
        let shard = self.shard_at(n, &renewal.span.start);
        self.log(&format!("  #{}", self.next_request()));
        self.within(shard, |world| {
            world.submit(n, None, Command::Turn(GrantRequest::Turn(renewal)))
        });
    }

    /// Sends the batch that ends the turns of some requests.
    fn use_turns(&mut self, n: u64, requests: &str) -> Option<()> {
        let mut transaction = Transaction::default();
        let mut seen = Vec::new();
        for request in requests.split(',') {
            seen.extend(self.add_turn(&mut transaction, request.parse().ok()?));
        }
        if transaction.check().is_err() {
            self.log("  no turn to use");
            return Some(());
        }
        let shard = self.shard_at(n, &transaction.home_key());
        self.log(&format!("  #{}", self.next_request()));
        let command = Command::Transaction(transaction.clone());
        self.within(shard, |world| {
            let number = world.submit(n, None, command);
            // The head compares versions. The oracle checks that those stood for these values.
            transaction.batch.conditions.extend(seen);
            (world.requests).insert(number, Command::Transaction(transaction));
        });
        Some(())
    }

    /// Adds the conditions and changes of a granted turn. Returns the values that it has delivered.
    fn add_turn(&self, transaction: &mut Transaction, number: u64) -> Vec<Condition> {
        let (Some(Command::Turn(GrantRequest::Turn(request))), Some((token, rows))) = (
            self.requests.get(&number),
            self.exchange.granted.get(&number),
        ) else {
            return Vec::new();
        };
        let rows = || request.reads.iter().zip(rows.iter().flatten());
        let condition = |key: &Bytes, expect| Condition {
            key: key.clone(),
            expect,
        };
        for (key, row) in rows() {
            let expect = (row.as_ref()).map_or(Expect::Absent, |row| Expect::Version(row.version));
            transaction.batch.conditions.push(condition(key, expect));
        }
        for key in request.writes() {
            let old = rows().find_map(|(read, row)| row.as_ref().filter(|_| read == key));
            let value = [old.map_or(&[][..], |row| &row.value), b"+"]
                .concat()
                .into();
            let (key, op) = (key.clone(), ChangeOp::Put { value, ttl: None });
            transaction.batch.changes.push(Change { key, op });
        }
        let (span, token) = (request.span.clone(), *token);
        let queueing = transaction
            .queueing
            .get_or_insert_with(Box::<Queueing>::default);
        queueing.turns.push(Turn { span, token });
        let values = rows().filter_map(|(key, row)| Some((key, row.as_ref()?.value.clone())));
        Vec::from_iter(values.map(|(key, value)| condition(key, Expect::Value(value))))
    }
}

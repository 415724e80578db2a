//! A replica's inputs and timer for transactions, and the end of a head's tenure (rule T2).

use catena_proto::time::Mono;
use catena_proto::transaction::{TransactionBody, Vote};

use super::io::{Sender, TransactionInput};
use super::queue::waiting;
use super::{TICK, Transactions};
use crate::replica::write::stamps::Stamps;
use crate::replica::{Mutant, Outputs, Refusal, Replica, Timer};

impl Replica {
    /// Handles messages and responses in order, and appends the resulting records as one group.
    pub(in crate::replica) fn on_transactions(
        &mut self,
        now: Mono,
        inputs: Vec<TransactionInput>,
        out: &mut Outputs,
    ) {
        // T3: a vote needs a record, so a replica that cannot log refuses the prepare. The home
        // then need not wait for its timeout.
        if let Some(refusal) = self.head_refusal() {
            for input in inputs {
                match input {
                    // The timer runs the waiter once the head can log again.
                    TransactionInput::Rows { waiter, rows } => {
                        self.transactions.head.queue.on_rows(waiter, rows);
                    }
                    input => refuse(input, &refusal, out),
                }
            }
            return;
        }
        self.record_activity(now, out);
        self.write(now, out, |writer, out| writer.on_inputs(now, inputs, out));
    }

    pub(in crate::replica) fn on_transaction_timer(&mut self, now: Mono, out: &mut Outputs) {
        self.transactions.ranks.expire_ages(now);
        let tenure = self.tenure();
        self.transactions
            .waiting(tenure, &mut self.expiry)
            .expire_waiters(now, out);
        let Transactions {
            table,
            head,
            coordinator,
            ranks,
            ..
        } = &mut self.transactions;
        coordinator.poll(now, tenure, ranks, out);
        head.lock_ages
            .poll(now, table, &mut head.queue, self.mutant, out);
        head.queue.mark_stuck_turns(now);
        if self.head_refusal().is_none() {
            self.write(now, out, |writer, out| writer.on_tick(now, out));
        }
    }

    /// Ends a tenure that is over, and sends the messages whose records are committed. Runs after
    /// every step.
    #[inline]
    pub(in crate::replica) fn advance_transactions(&mut self, now: Mono, out: &mut Outputs) {
        let epoch = self.epoch();
        let is_new_epoch = std::mem::replace(&mut self.transactions.epoch, epoch) != epoch;
        // Q9: in another epoch, the keys may be written by another head, or in another shard.
        if is_new_epoch && !self.has_mutant(Mutant::StampOutlastsEpoch) {
            self.stamps = Stamps::new(self.mutant);
        }
        if !self.transactions.is_idle() {
            return self.advance_open_transactions(now, is_new_epoch, out);
        }
        // Commits are timed only while there are transactions.
        self.transactions.commits.interrupt();
    }

    fn advance_open_transactions(&mut self, now: Mono, is_new_epoch: bool, out: &mut Outputs) {
        let is_leading = self.is_head() && !self.meta.is_fenced();
        // T2: this holds for a head that stays the head, too. A split may have taken an attempt's
        // home key, and the child would report the attempt as aborted (T8).
        if is_new_epoch || !is_leading {
            self.end_tenure(now, out);
        }
        // F1: a withheld resolve leaves its keys locked for readers.
        let settled = self.settled();
        self.transactions.table.commit(settled);
        // T3, T7, T8: a vote, an acknowledgment or a verdict is a promise that the next head must
        // keep, so it leaves only after its record is committed.
        if let Some(last) = self.acknowledgeable() {
            self.transactions.head.outbox.send_up_to(last, out);
        }
        if is_leading {
            let (last, commit) = (self.last(), self.commit());
            self.transactions.measure(now, last, commit);
            self.timers.arm(Timer::Transactions, now.plus(TICK), out);
        }
    }

    /// T2: drops this head's attempts, waiters and unsent messages. None of their requests has had
    /// an effect yet, so each is submitted again like a new one.
    pub(in crate::replica) fn end_tenure(&mut self, now: Mono, out: &mut Outputs) {
        let head = std::mem::take(&mut self.transactions.head);
        head.outbox.withdraw(out);
        let mut requests = waiting::withdraw(head.queue, out);
        requests.extend(self.transactions.coordinator.end_tenure(self.mutant, out));
        self.transactions.ranks.forget_ages();
        self.transactions.commits.interrupt();
        self.transactions.closings.interrupt();
        if !requests.is_empty() {
            self.on_requests(now, requests, out);
        }
    }

    /// J2: logs the forgets that would wait for the next tick. Returns true if no record is open,
    /// which the seal requires, because the right shard of a merge hands over none. A forget need
    /// not be committed: nothing waits for it, and it commits with the seal.
    pub(in crate::replica) fn drain_transactions(&mut self, now: Mono, out: &mut Outputs) -> bool {
        self.write(now, out, |writer, _| {
            writer.renew_expiry();
            writer.forget_resolved();
        });
        self.transactions.table.has_only_forgotten_decisions()
    }
}

/// Responds to a prepare at a replica that cannot log. The senders of all other messages repeat
/// them, or do without a response.
fn refuse(input: TransactionInput, refusal: &Refusal, out: &mut Outputs) {
    if let TransactionInput::Message {
        from: node,
        message,
    } = input
        && let TransactionBody::Prepare(prepare) = &message.body
    {
        let shard = message.sender;
        let vote = Sender { node, shard }.vote(prepare, Vote::from(refusal));
        out.transactions.push(vote);
    }
}

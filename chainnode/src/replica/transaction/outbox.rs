//! The messages of a head that may leave only once a record is committed.

use std::collections::VecDeque;

use catena_proto::ids::Seq;
use catena_proto::transaction::{TransactionBody, Vote};

use super::io::TransactionOutput;
use crate::replica::Outputs;

#[derive(Clone, Debug, Default)]
pub(super) struct Outbox {
    /// In the order of the positions that they wait for.
    messages: VecDeque<(Seq, TransactionOutput)>,
    bytes: usize,
}

impl Outbox {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the size of the messages, in bytes. It grows while the chain does not commit.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a message that waits for `seq`, which must be the end of the log.
    pub(super) fn push(&mut self, seq: Seq, message: TransactionOutput) {
        self.bytes += weight(&message);
        self.messages.push_back((seq, message));
    }

    pub(super) fn send_up_to(&mut self, last: Seq, out: &mut Outputs) {
        while let Some((_, message)) = self.messages.pop_front_if(|(seq, _)| *seq <= last) {
            self.bytes -= weight(&message);
            out.transactions.push(message);
        }
    }

    /// Asserts the invariants that hold between steps. `last` is the end of the log.
    pub(super) fn check_invariants(&self, last: Seq) {
        assert!(
            self.messages
                .back()
                .map_or(self.bytes == 0, |(seq, _)| *seq <= last),
            "T3, T7, T8: a message waits for a record that is in the log"
        );
    }

    /// Turns the votes into refusals, so that their coordinators need not wait for a timeout. Each
    /// other message is repeated by the next head, or is a response to one that is repeated.
    pub(super) fn withdraw(self, out: &mut Outputs) {
        for (_, mut message) in self.messages {
            if let TransactionOutput::Respond {
                body: TransactionBody::Vote { vote, .. },
                ..
            } = &mut message
            {
                *vote = Vote::Unavailable;
                out.transactions.push(message);
            }
        }
    }
}

fn weight(message: &TransactionOutput) -> usize {
    let body = match message {
        TransactionOutput::Send { body, .. } | TransactionOutput::Respond { body, .. } => {
            body.weight()
        }
        _ => 0,
    };
    size_of::<TransactionOutput>() + body
}

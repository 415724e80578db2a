//! The responses of a pipe that wait to be sent.

use std::collections::VecDeque;

use catena_proto::call::CallResponse;

use super::sizes::value_bytes;
use super::tally::Ticket;

#[derive(Default)]
pub(super) struct ResponseQueue {
    pub(super) queue: VecDeque<(Ticket, CallResponse)>,
    /// Total size of the values in the queued responses, in bytes.
    pub(super) bytes: usize,
}

impl ResponseQueue {
    pub(super) fn push(&mut self, call: Ticket, response: CallResponse) {
        self.bytes += value_bytes(&response);
        self.queue.push_back((call, response));
    }

    pub(super) fn pop_back(&mut self) -> Option<(Ticket, CallResponse)> {
        let (call, response) = self.queue.pop_back()?;
        self.bytes -= value_bytes(&response);
        Some((call, response))
    }
}

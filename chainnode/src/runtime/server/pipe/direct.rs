//! Gets of a client in the node's process, which need no frame if memory has their rows.
//!
//! They get the checks and metrics of a get in a frame. One that would wait leaves no trace here,
//! and the client sends it in a frame.

use bytes::Bytes;
use catena_proto::call::{CallId, CallResponse};
use catena_proto::conversion::frames::Route;
use catena_shares::REQUEST_COST;

use super::tally::Ticket;
use super::{Connection, Get};
use crate::runtime::base::clock;
use crate::runtime::base::limits::TIMEOUT_DEFAULT;
use crate::runtime::base::requests::Op;

impl Connection {
    /// Calls `on_response` with the index and the response of each key that needs no wait.
    pub(super) fn serve_directly(
        &mut self,
        Route { shard, epoch }: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
    ) {
        let is_serving = self.opened && self.is_receiving && !self.ctx.lifecycle.is_stopping();
        if !is_serving
            || !self.responses.queue.is_empty()
            || !self.has_room()
            || self.ctx.slowdown.delay().is_some()
            || self.ctx.topology.is_recovered_since(shard, epoch)
        {
            return;
        }
        let (since, mut gets) = (clock::now(), std::mem::take(&mut self.direct_gets));
        let cost = keys.len() * REQUEST_COST;
        self.ctx.traffic.record(self.sender.party(), cost);
        let sender = self.sender.clone();
        let rights = self.ctx.rights_of(&sender);
        for (index, key) in (0..).zip(keys) {
            let (id, op) = (CallId::new(index), Op::Get);
            let call = Ticket {
                id,
                op,
                shard,
                since,
            };
            match self.ctx.admit_in(&rights, Bytes::clone(key)) {
                Ok(key) => gets.push(Get {
                    shard,
                    call,
                    key,
                    stale: None,
                    waited_for: None,
                    wants_commit_point: self.wants_commit_point(),
                    deadline: since.plus(TIMEOUT_DEFAULT),
                }),
                Err(refusal) => self.responses.push(call, CallResponse::Refused(refusal)),
            }
        }
        self.read_from_memory(&gets);
        gets.clear();
        self.direct_gets = gets;
        let now = clock::now();
        self.responses.bytes = 0;
        for (call, response) in self.responses.queue.drain(..) {
            if let CallResponse::Refused(refusal) = &response {
                self.ctx.metrics.stats.record_refusal(refusal.reason);
            }
            self.tally.begin(call.id, call.op, shard, call.since);
            self.tally.finish(call, &response, now);
            on_response(call.id.get() as usize, response);
        }
        self.tally.record(now);
    }
}

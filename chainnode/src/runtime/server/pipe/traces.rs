//! The first key and the stages of each call of a pipe that has no response yet, so that its bytes
//! and its time can be attributed when it ends.
//!
//! The key is copied into a reused slot, because a reference would keep its whole frame in memory.

use std::time::Duration;

use catena_proto::call::CallBody;
use catena_proto::time::Mono;
use catena_shares::load::{Api, KEY_BYTES_MAX, Load, Stage, Stages};

use super::tally::Ticket;
use crate::runtime::base::clock;
use crate::runtime::base::metrics::Op;
use crate::runtime::server::load::{NativeClient, named_keys};

/// The slot of a call that has none.
pub(super) const UNTRACED: u32 = u32::MAX;

struct Trace {
    /// One byte more than is shown, which tells that the key is longer.
    key: [u8; KEY_BYTES_MAX + 1],
    key_len: Option<u8>,
    /// The time that the call had lost before it arrived.
    delay: Duration,
    stages: Stages,
}

#[derive(Default)]
pub(super) struct Traces {
    slots: Vec<Trace>,
    vacant: Vec<u32>,
}

impl Traces {
    /// Returns the slot of a new call, which [`Self::finish`] frees.
    #[inline]
    pub(super) fn begin(&mut self, call: &CallBody, delay: Duration) -> u32 {
        let (key, stage) = match call {
            CallBody::Get { key, .. } => (Some(&key[..]), Stage::Read),
            CallBody::Scan(scan) => (Some(&scan.range.start[..]), Stage::Read),
            CallBody::Command { command, .. } => (named_keys(command).next(), Stage::Commit),
        };
        let stages = Stages::after(delay, stage);
        let slot = self.vacant.pop().unwrap_or_else(|| {
            self.slots.push(Trace {
                key: [0; _],
                key_len: None,
                delay,
                stages,
            });
            self.slots.len() as u32 - 1
        });
        let trace = &mut self.slots[slot as usize];
        (trace.delay, trace.stages) = (delay, stages);
        trace.key_len = key.map(|key| {
            let len = key.len().min(trace.key.len());
            trace.key[..len].copy_from_slice(&key[..len]);
            len as u8
        });
        slot
    }

    /// Moves calls to `stage`, up to the first that is there already.
    pub(super) fn enter(&mut self, stage: Stage, calls: impl Iterator<Item = Ticket>) {
        let mut now = None;
        for call in calls {
            let trace = self.slots.get_mut(call.trace as usize);
            let Some(trace) = trace.filter(|trace| trace.stages.current() != stage) else {
                return;
            };
            let elapsed = now.get_or_insert_with(clock::now).since(call.since);
            trace.stages.enter(stage, trace.delay + elapsed);
        }
    }

    /// Records a response with `bytes` of values, which is sent at `now`.
    #[inline]
    pub(super) fn finish(
        &mut self,
        (load, client): (&Load, NativeClient<'_>),
        call: Ticket,
        bytes: usize,
        now: Mono,
    ) {
        let Some(trace) = self.slots.get(call.trace as usize) else {
            return;
        };
        self.vacant.push(call.trace);
        let key = trace.key_len.map(|len| &trace.key[..len.into()]);
        if bytes > 0 {
            load.record(&client, key.into_iter(), 0, bytes);
        }
        let took = trace.delay + now.since(call.since);
        // The wait for a turn is not the latency of a request.
        if load.is_slow(Api::Native, took) && call.op != Op::Turn {
            load.record_slow(&client, call.op.name(), key.into_iter(), trace.stages, took);
        }
    }
}

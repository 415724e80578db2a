//! Counts each call of a pipe once in the request metrics: when its response is packed into a
//! frame, or when the pipe ends without one.

use std::sync::Arc;

use catena_proto::call::{CallId, CallResponse};
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

use super::traces::UNTRACED;
use crate::runtime::base::metrics::{Op, RequestMetrics};

/// A call from its arrival to its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) id: CallId,
    pub(crate) op: Op,
    /// The shard that the call names.
    pub(crate) shard: ShardId,
    /// The arrival time.
    pub(crate) since: Mono,
    /// The call's slot in the pipe's `Traces`.
    pub(crate) trace: u32,
}

/// The calls of one pipe that the metrics do not include yet.
pub(super) struct Tally {
    /// `None` if the calls are forwarded, because the node that forwards them counts them.
    requests: Option<Arc<RequestMetrics>>,
    /// Calls without a response, by operation.
    open: [u64; Op::COUNT],
    /// Successes that are not recorded yet: their operation, arrival time and number. Calls of one
    /// frame have the same latency, and so cost one update of the shared counters per operation.
    unrecorded: Vec<(Op, Mono, u64)>,
}

impl Tally {
    pub(super) fn new(requests: Option<Arc<RequestMetrics>>) -> Self {
        Self {
            requests,
            open: [0; Op::COUNT],
            unrecorded: Vec::with_capacity(4),
        }
    }

    pub(super) const fn begin(
        &mut self,
        id: CallId,
        op: Op,
        shard: ShardId,
        since: Mono,
    ) -> Ticket {
        self.open[op as usize] += 1;
        Ticket {
            id,
            op,
            shard,
            since,
            trace: UNTRACED,
        }
    }

    /// Counts a response that is sent at `now`. [`Self::record`] must follow, with the same time.
    pub(super) fn finish(&mut self, call: Ticket, response: &CallResponse, now: Mono) {
        let Some(requests) = &self.requests else {
            return;
        };
        let open = &mut self.open[call.op as usize];
        *open = open.saturating_sub(1);
        if let CallResponse::Refused(refusal) = response {
            return requests.record_error(call.op, refusal.reason);
        }
        match self.unrecorded.iter_mut().find(|(op, ..)| *op == call.op) {
            None => self.unrecorded.push((call.op, call.since, 1)),
            Some((_, since, count)) if *since == call.since => *count += 1,
            Some((op, since, count)) => {
                requests.record_successes(*op, *count, now.since(*since));
                (*since, *count) = (call.since, 1);
            }
        }
    }

    /// Adds the finished calls to the metrics.
    pub(super) fn record(&mut self, now: Mono) {
        if let Some(requests) = &self.requests {
            for (op, since, count) in self.unrecorded.drain(..) {
                requests.record_successes(op, count, now.since(since));
            }
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        for (op, open) in Op::ALL.iter().zip(self.open) {
            if open > 0
                && let Some(requests) = &self.requests
            {
                requests.record_cancelled(*op, open);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::op::Outcome;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn each_call_has_the_latency_of_its_frame_and_allocates_nothing() {
        let requests = Arc::new(RequestMetrics::default());
        let mut tally = Tally::new(Some(Arc::clone(&requests)));
        let at = |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000);
        let done = CallResponse::Outcome(Outcome::SessionClosed);
        let cost = allocation_counter::measure(|| {
            for (op, since) in [(Op::Put, 1), (Op::Get, 1), (Op::Put, 1), (Op::Put, 4)] {
                let call = tally.begin(CallId::new(1), op, ShardId::ZERO, at(since));
                tally.finish(call, &done, at(5));
            }
            tally.record(at(5));
            tally.record(at(9));
        });
        assert_eq!(cost.count_total, 0);
        tally.begin(CallId::new(2), Op::Append, ShardId::ZERO, at(9));
        drop(tally);
        let mut registry = Registry::default();
        registry.register_collector(Box::new(requests));
        let text = catena_daemon::metrics::text(&registry);
        for sample in [
            "_count{op=\"put\"} 3\n",
            "_sum{op=\"put\"} 9.0\n",
            "_sum{op=\"get\"} 4.0\n",
            "{op=\"put\",reason=\"CANCELLED\"} 0\n",
            "{op=\"append\",reason=\"CANCELLED\"} 1\n",
        ] {
            assert!(text.contains(sample), "{sample} is not in {text}");
        }
    }
}

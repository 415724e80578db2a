//! Counts each call of a pipe once in the request metrics: when its response is packed into a
//! frame, or when the pipe ends without one.

use std::sync::Arc;

use catena_proto::call::{CallId, CallResponse};
use catena_proto::time::Mono;

use crate::runtime::base::requests::{Op, RequestMetrics};

/// A call from its arrival to its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) id: CallId,
    pub(crate) op: Op,
    /// The arrival time.
    pub(crate) since: Mono,
}

/// The calls of one pipe that the metrics do not include yet.
pub(super) struct Tally {
    requests: Arc<RequestMetrics>,
    /// Calls without a response, by operation.
    open: [u64; Op::COUNT],
    /// Successes that are not recorded yet, by operation: their arrival time and number. Calls of
    /// one frame have the same latency, and so cost one update of the shared counters.
    unrecorded: [(Mono, u64); Op::COUNT],
}

impl Tally {
    pub(super) const fn new(requests: Arc<RequestMetrics>) -> Self {
        Self {
            requests,
            open: [0; Op::COUNT],
            unrecorded: [(Mono::ZERO, 0); Op::COUNT],
        }
    }

    pub(super) const fn begin(&mut self, id: CallId, op: Op, since: Mono) -> Ticket {
        self.open[op as usize] += 1;
        Ticket { id, op, since }
    }

    /// Counts a response that is sent at `now`. [`Self::record`] must follow, with the same time.
    pub(super) fn finish(&mut self, call: Ticket, response: &CallResponse, now: Mono) {
        let open = &mut self.open[call.op as usize];
        *open = open.saturating_sub(1);
        if let CallResponse::Refused(refusal) = response {
            return self.requests.record_error(call.op, refusal.reason);
        }
        if self.unrecorded[call.op as usize].0 != call.since {
            self.record_op(call.op, now);
        }
        let (since, count) = &mut self.unrecorded[call.op as usize];
        (*since, *count) = (call.since, *count + 1);
    }

    /// Adds the finished calls to the metrics.
    pub(super) fn record(&mut self, now: Mono) {
        Op::ALL.iter().for_each(|op| self.record_op(*op, now));
    }

    #[inline]
    fn record_op(&mut self, op: Op, now: Mono) {
        let (since, count) = &mut self.unrecorded[op as usize];
        if *count > 0 {
            let count = std::mem::take(count);
            self.requests.record_successes(op, count, now.since(*since));
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        for (op, open) in Op::ALL.iter().zip(self.open) {
            if open > 0 {
                self.requests.record_cancelled(*op, open);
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
        let mut tally = Tally::new(Arc::clone(&requests));
        let at = |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000);
        let done = CallResponse::Outcome(Outcome::SessionClosed);
        let cost = allocation_counter::measure(|| {
            for (op, since) in [(Op::Put, 1), (Op::Get, 1), (Op::Put, 1), (Op::Put, 4)] {
                let call = tally.begin(CallId::new(1), op, at(since));
                tally.finish(call, &done, at(5));
            }
            tally.record(at(5));
            tally.record(at(9));
        });
        assert_eq!(cost.count_total, 0);
        tally.begin(CallId::new(2), Op::Append, at(9));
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

//! Request latencies and failures. Reports carry them to the masters, which judge rollouts by them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::errors::Reason;
use catena_proto::stats::{LATENCY_BUCKETS, Latencies, RequestStats};

/// A latency histogram for one kind of request.
#[derive(Debug, Default)]
struct LatencyCounts([AtomicU64; LATENCY_BUCKETS]);

impl LatencyCounts {
    fn add(&self, count: u64, took: Duration) {
        self.0[Latencies::bucket(took)].fetch_add(count, Ordering::Relaxed);
    }

    fn read(&self) -> Latencies {
        let read = |at: usize| self.0[at].load(Ordering::Relaxed);
        Latencies::new(std::array::from_fn(read))
    }
}

/// Request statistics since the node started. Each update is cheap enough for every batch.
#[derive(Debug, Default)]
pub(crate) struct StatsRecorder {
    failed: AtomicU64,
    reads: LatencyCounts,
    writes: LatencyCounts,
}

impl StatsRecorder {
    /// Records `count` linearizable reads that each took `took`.
    pub(crate) fn record_reads(&self, count: u64, took: Duration) {
        self.reads.add(count, took);
    }

    /// Records `count` writes that each took `took`.
    pub(crate) fn record_writes(&self, count: u64, took: Duration) {
        self.writes.add(count, took);
    }

    /// Counts a refusal as a failure if the node is at fault, and not the request or its route.
    pub(crate) fn record_refusal(&self, reason: Reason) {
        let is_node_fault = matches!(
            reason,
            Reason::NotReady
                | Reason::Overloaded
                | Reason::Deadline
                | Reason::Interrupted
                | Reason::ReadOnly
                | Reason::Internal
        );
        if is_node_fault {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn snapshot(&self) -> RequestStats {
        RequestStats {
            failed: self.failed.load(Ordering::Relaxed),
            reads: self.reads.read(),
            writes: self.writes.read(),
        }
    }
}

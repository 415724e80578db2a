//! Metrics of transactions across shards, summed over a node's replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_daemon::metrics::gauge_value;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::replica::Replica;

/// The name and help of each counter, in the order of [`Counts`].
const COUNTERS: [(&str, &str); 5] = [
    (
        "transactions_decided",
        "Transactions across shards whose outcome the node has logged as the head of their home",
    ),
    (
        "transaction_attempts_aborted",
        "Attempts of transactions that the node has aborted for a conflict or an unavailable shard",
    ),
    (
        "transaction_lock_waits",
        "Writes, prepares and requests for turns that have waited for a lock or a turn",
    ),
    (
        "turns_granted",
        "Turns on contended keys that the node has granted",
    ),
    (
        "turns_expired",
        "Turns that have run out because their holder has sent no batch in time",
    ),
];

type Counts = [u64; COUNTERS.len()];

/// The counters between scrapes. A plain sum would decrease when a replica is deleted.
#[derive(Debug, Default)]
pub(super) struct TransactionCounters {
    last_seen: BTreeMap<ShardId, Counts>,
    totals: Counts,
}

impl TransactionCounters {
    fn advance(&mut self, current: BTreeMap<ShardId, Counts>) {
        for (shard, counts) in &current {
            let before = self.last_seen.get(shard).copied().unwrap_or_default();
            for ((total, count), before) in self.totals.iter_mut().zip(counts).zip(before) {
                // A lower count is that of a new replica of the shard.
                *total += count.checked_sub(before).unwrap_or(*count);
            }
        }
        self.last_seen = current;
    }
}

/// The totals of one scrape.
#[derive(Debug, Default)]
pub(super) struct TransactionTotals {
    counts: BTreeMap<ShardId, Counts>,
    prepares: usize,
    decisions: usize,
    open_bytes: usize,
    waiters: usize,
    oldest_lock: Duration,
}

impl TransactionTotals {
    pub(super) fn add(&mut self, shard: ShardId, replica: &Replica, now: Mono) {
        let status = replica.transaction_status(now);
        let counts = status.counts;
        let counts = [
            counts.decided,
            counts.aborted_attempts,
            counts.lock_waits,
            counts.turns,
            counts.expired_turns,
        ];
        self.counts.insert(shard, counts);
        // Every member has the open records. Only the head counts them, so that nodes can be summed.
        if replica.is_head() {
            self.prepares += status.prepares;
            self.decisions += status.decisions;
            self.open_bytes += status.open_bytes;
            self.waiters += status.waiters;
            let age = status.oldest_lock.map(|(age, _)| age);
            self.oldest_lock = self.oldest_lock.max(age.unwrap_or_default());
        }
    }

    /// Adds the totals to the registry of one scrape.
    pub(super) fn register(self, counters: &mut TransactionCounters, registry: &mut Registry) {
        counters.advance(self.counts);
        for ((name, help), total) in COUNTERS.into_iter().zip(counters.totals) {
            registry.register(name, help, ConstCounter::new(total));
        }
        for (name, help, value) in [
            (
                "transaction_open_prepares",
                "Prepares that hold locks in the shards of which the node is the head",
                self.prepares,
            ),
            (
                "transaction_open_decisions",
                "Decisions that wait for acknowledgments in the shards of which the node is the head",
                self.decisions,
            ),
            (
                "transaction_open_bytes",
                "Size of the open prepares and decisions in the shards of which the node is the head",
                self.open_bytes,
            ),
            (
                "transaction_waiters",
                "Requests that wait for a lock, a turn or their rows, and the turns that are held",
                self.waiters,
            ),
        ] {
            registry.register(name, help, ConstGauge::new(gauge_value(value)));
        }
        registry.register(
            "transaction_oldest_lock_seconds",
            "Age of the oldest lock in the shards of which the node is the head",
            ConstGauge::new(self.oldest_lock.as_secs_f64()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_keep_the_counts_of_deleted_and_replaced_replicas() {
        let mut counters = TransactionCounters::default();
        let mut scrape = |replicas: &[(u64, u64)]| {
            let counts =
                |&(shard, count): &(u64, u64)| (ShardId::new(shard), [count; COUNTERS.len()]);
            counters.advance(replicas.iter().map(counts).collect());
            counters.totals[0]
        };
        assert_eq!(scrape(&[(1, 5), (2, 7)]), 12);
        assert_eq!(scrape(&[(1, 6)]), 13);
        assert_eq!(scrape(&[(1, 2), (2, 1)]), 16);
    }
}

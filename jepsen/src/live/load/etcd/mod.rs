//! The workload of etcd clients, which go through the listeners of all nodes. `check::etcd` judges
//! its records.
//!
//! All segments share one namespace, and each has its own prefix in it.
//!
//! | module | job |
//! |---|---|
//! | `client` | sends and records requests, and moves between nodes |
//! | `convert` | records as messages, and messages as records |
//! | `transactions`, `watches`, `leases`, `compactions` | the kinds of clients |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts a task for each client, pauses, and limits the time of calls"
)]

mod client;
mod compactions;
mod convert;
mod leases;
mod transactions;
mod watches;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::rng::{Rng, mix};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::client::Client;
pub(crate) use self::compactions::Compactions;
use super::segment::SegmentSpec;
use super::worker::SharedState;
use crate::check::etcd::OVERDUE_SECONDS_MAX;
use crate::check::etcd::history::{Op, Outcome, Record, Reply, Span, Txn};

/// The row whose version is the namespace's revision.
pub(crate) const REVISION_ROW: &str = "etcd/default/revision";
/// Number of clients that hold leases, and of streams beside the reference.
const LEASE_HOLDERS: u64 = 6;
const WATCHERS: u64 = 2;
/// The key of the final writes. Until then, its watches get only progress marks.
const LAST_KEY: &str = "last";
/// Number of final writes per second, while leases remain.
const FINAL_WRITES_PER_SECOND: u32 = 5;

/// Returns a key before or after the namespace, which cannot be divided. It is closer at a higher
/// `revision`, so that each split hits the shard that has the namespace.
pub(crate) fn split_key_at(revision: u64, rng: &mut Rng) -> Bytes {
    if rng.one_in(2) {
        format!("etcd/a{revision:020}").into()
    } else {
        format!("etcd/z{:020}", u64::MAX - revision).into()
    }
}

/// The state that the etcd clients of a segment share.
#[derive(Debug)]
struct Shared {
    segment: Arc<SharedState>,
    number: u64,
    compactions: Arc<Compactions>,
    /// The revision of the first listing, or 0 before it.
    first_revision: AtomicI64,
    /// The highest revision of a response to a transaction.
    newest_revision: AtomicI64,
    /// The revision at which the watches end, once it is known.
    last_revision: AtomicI64,
    /// The source of unique values and IDs.
    serial: AtomicU64,
    /// The newest leases that any client may use. Some have ended.
    recent_leases: Mutex<VecDeque<i64>>,
    /// The leases that a listener has reported as ended.
    ended_leases: Mutex<BTreeSet<i64>>,
}

impl Shared {
    fn key(&self, name: impl std::fmt::Display) -> String {
        format!("/{}/{name}", self.number)
    }

    /// Returns the keys whose names start with `prefix`.
    fn keys_with(&self, prefix: &str) -> Span {
        let start = self.key(prefix);
        let end = Some(format!("{start}~"));
        Span { start, end }
    }

    fn read_all(&self) -> Op {
        Op::Range {
            span: self.keys_with(""),
            revision: 0,
            limit: 0,
        }
    }

    fn put(&self, key: String, lease: i64) -> Op {
        let value = self.next_serial().to_string();
        Op::Put { key, value, lease }
    }

    fn next_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns a past revision of this segment, most often a recent one. It may be compacted, or lie
    /// in a gap.
    fn old_revision(&self, rng: &mut Rng) -> i64 {
        let bound = 1 << rng.below(11);
        let old = self.newest_revision.load(Ordering::Relaxed) - rng.below(bound).cast_signed();
        old.max(self.first_revision.load(Ordering::Relaxed))
    }

    fn record(&self, record: &Record) {
        self.segment.recorder.line(&record.to_line());
    }

    fn is_stopping(&self) -> bool {
        self.segment.stop.load(Ordering::Relaxed)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.compactions.release(self.number);
    }
}

/// The running etcd clients of a segment.
#[derive(Debug)]
pub(super) struct Clients {
    writers: JoinSet<()>,
    watchers: JoinSet<()>,
    finalizer: Client,
}

impl Clients {
    pub(super) fn begin(
        segment: Arc<SharedState>,
        compactions: Arc<Compactions>,
        spec: &SegmentSpec,
    ) -> Self {
        compactions.hold(spec.number, 0);
        let shared = Arc::new(Shared {
            segment,
            number: spec.number,
            compactions,
            first_revision: AtomicI64::new(0),
            newest_revision: AtomicI64::new(0),
            last_revision: AtomicI64::new(i64::MAX),
            serial: AtomicU64::new(0),
            recent_leases: Mutex::default(),
            ended_leases: Mutex::default(),
        });
        let mut seeds = Rng::new(mix(spec.seed) ^ spec.number);
        let mut client = || Client::new(Arc::clone(&shared), seeds.next_u64());
        let (mut writers, mut watchers) = (JoinSet::new(), JoinSet::new());
        for _ in 0..spec.clients {
            writers.spawn(transactions::run(client()));
        }
        for holder in 0..LEASE_HOLDERS {
            writers.spawn(leases::run(client(), holder));
        }
        writers.spawn(compactions::run(client()));
        watchers.spawn(watches::follow_all(client()));
        for _ in 0..WATCHERS {
            watchers.spawn(watches::follow_some(client()));
        }
        Self {
            writers,
            watchers,
            finalizer: client(),
        }
    }

    /// Waits for the stopped clients, for the end of their leases, and for the watches to catch up.
    pub(super) async fn end(mut self) -> io::Result<()> {
        while let Some(ended) = self.writers.join_next().await {
            ended.map_err(io::Error::other)?;
        }
        let revision = self.outlast_leases().await;
        let shared = &self.finalizer.shared;
        shared.last_revision.store(revision, Ordering::Relaxed);
        while let Some(ended) = self.watchers.join_next().await {
            ended.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Writes and reads all keys until no lease is left, or until the history shows a violation.
    /// Returns the last revision.
    async fn outlast_leases(&mut self) -> i64 {
        let shared = Arc::clone(&self.finalizer.shared);
        let mut writes_left = 2 * OVERDUE_SECONDS_MAX as u32 * FINAL_WRITES_PER_SECOND;
        loop {
            let txn = Txn {
                success: vec![shared.put(shared.key(LAST_KEY), 0), shared.read_all()],
                ..Txn::default()
            };
            if let Outcome::Ok(response) = self.finalizer.txn(txn).await
                && let Some(Reply::Range { kvs, .. }) = response.replies.last()
            {
                let ended = shared.ended_leases.lock();
                let is_left = |lease| lease != 0 && !ended.contains(&lease);
                writes_left -= 1;
                if writes_left == 0 || !kvs.iter().any(|kv| is_left(kv.lease)) {
                    return response.revision;
                }
            }
            tokio::time::sleep(Duration::from_secs(1) / FINAL_WRITES_PER_SECOND).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_etcd::namespace_divided_by;

    use super::*;

    #[test]
    fn cuts_approach_the_namespace_from_both_sides_and_never_divide_it() {
        let (mut before, mut after) = (Bytes::new(), Bytes::from("f"));
        let mut rng = Rng::new(1);
        for revision in 1..30 {
            let split_key = split_key_at(revision * revision, &mut rng);
            assert!(namespace_divided_by(&split_key).is_none());
            assert!(before < split_key && split_key < after);
            *(if split_key < REVISION_ROW {
                &mut before
            } else {
                &mut after
            }) = split_key.clone();
        }
        assert!(before.starts_with(b"etcd/") && after.starts_with(b"etcd/"));
    }
}

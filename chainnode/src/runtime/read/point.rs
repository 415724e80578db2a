//! Linearizable and stale reads of one key.
//!
//! A read is tried from memory on the caller's task. If it needs the disk it is repeated from the
//! start in the read pool, so both lease checks enclose the engine read (rule R2).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::{Freshness, StaleBound};
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Epoch, Seq};
use catena_proto::op::Row;
use catena_proto::time::Mono;
use catena_shares::Party;

use super::ReadPath;
use crate::engine::{EngineError, StoredRow};
use crate::replica::{
    AppendDeltas, KeyState, MissingBase, ReadRefusal, ReadView, Replica, give_up_at,
};
use crate::runtime::base::clock;
use crate::runtime::state::routes::only;
use crate::runtime::state::topology::Shard;
use crate::runtime::storage::read_pool::Lane;

/// The time after which a stale read without a bound takes the home of a lock for blocked.
const UNBOUNDED_LOCK_WAIT: Duration = Duration::from_secs(1);

/// The storage that a read may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// Only the engine's memory may be read. Async tasks use this source.
    Memory,
    /// The disk may be read too, so the read never misses. Jobs of the read pool use this source.
    Disk,
}

/// The reason why a row was not read.
pub(crate) enum RowError {
    /// The row is not in memory, and needs [`Source::Disk`].
    Miss,
    Refused(Refusal),
}

impl From<crate::replica::Refusal> for RowError {
    fn from(refusal: crate::replica::Refusal) -> Self {
        Self::Refused(refusal.into())
    }
}

/// The locks on the keys of a stale read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StaleLocks {
    /// True if a prepare up to the position that the client has seen still locks a key.
    pub(super) up_to_seen: bool,
    /// True if any committed prepare locks a key.
    pub(super) up_to_commit: bool,
}

/// The result of looking up a key.
pub(crate) enum Lookup {
    /// The row, or `None` if the key is absent, as of the view that admitted the read.
    Found(Option<Row>),
    /// A newer write is pending. The read must wait until this position is committed.
    Wait(Seq),
    /// The row is not in memory.
    Miss,
}

/// Returns the overlay's state of a key, for a read that may already have waited for a pending
/// record.
///
/// A read does not wait for records that arrived after it, or a hot key could never be read. This
/// is safe because every write acknowledged before the read began is at or below `waited_for`.
pub(crate) fn state_after(replica: &Replica, key: &[u8], waited_for: Option<Seq>) -> KeyState {
    match waited_for {
        Some(seq) if replica.is_settled(key, seq) => replica.committed_state(key),
        _ => replica.key_state(key),
    }
}

/// Returns true if the replica's config in force includes `key` (rule P2). Call it under the lock
/// that yields the read's view: the engine also has the keys of other shards.
pub(crate) fn holds(replica: &Replica, key: &[u8]) -> bool {
    // A replica without a config admits no read.
    replica
        .chain()
        .is_none_or(|chain| chain.range.contains(key))
}

/// Returns true if a stale read must include some writes. It then fails if a lock stays (T11): that
/// transaction may have been acknowledged.
pub(crate) fn is_bounded(bound: StaleBound) -> bool {
    bound != StaleBound::default()
}

/// Returns the freshness of a read that has satisfied the bound `seen`. Clients compare the two,
/// even if `seen` is a position in the other half of a split, or from before a recovery.
pub(crate) fn at_least(freshness: Freshness, seen: Seq) -> Freshness {
    Freshness {
        applied: freshness.applied.max(seen),
        ..freshness
    }
}

impl ReadPath {
    /// Hints to the engine that these keys are about to be read.
    pub(crate) fn prefetch(&self, keys: &[&[u8]]) {
        self.storage.engine.prefetch(keys);
    }

    /// Serves a client's linearizable read of one key.
    pub(crate) async fn get(
        self: &Arc<Self>,
        party: Party,
        shard: &Arc<Shard>,
        key: &Bytes,
        deadline: Mono,
    ) -> Result<Option<Row>, Refusal> {
        self.metrics.reads.inc();
        self.topology.recency.on_reads([&key[..]]);
        shard.meter.on_read(key);
        shard.mark_read();
        let (row, source) = self.timed_get(party, shard, key, deadline).await?;
        self.record_served(source, 1);
        Ok(row)
    }

    /// Counts clients' reads as cache hits or misses.
    pub(crate) fn record_served(&self, source: Source, count: u64) {
        match source {
            Source::Memory => self.metrics.cache_hits.inc_by(count),
            Source::Disk => self.metrics.cache_misses.inc_by(count),
        };
    }

    /// Performs a linearizable read for a client or the probe, and records its latency or failure.
    pub(crate) async fn timed_get(
        self: &Arc<Self>,
        party: Party,
        shard: &Arc<Shard>,
        key: &Bytes,
        deadline: Mono,
    ) -> Result<(Option<Row>, Source), Refusal> {
        let began = clock::now();
        self.slowdown.apply().await;
        let read = self.read(party, shard, key, deadline).await;
        match &read {
            Ok(_) => self
                .metrics
                .stats
                .record_reads(1, clock::now().since(began)),
            Err(refusal) => self.metrics.stats.record_refusal(refusal),
        }
        read
    }

    /// Performs a linearizable read, waiting for a pending record and for the disk as needed.
    /// Also returns the slowest source that it has used.
    async fn read(
        self: &Arc<Self>,
        party: Party,
        shard: &Arc<Shard>,
        key: &Bytes,
        deadline: Mono,
    ) -> Result<(Option<Row>, Source), Refusal> {
        let (mut waited_for, mut source) = (None, Source::Memory);
        let mut attempt = self.try_read(shard, key, waited_for, source)?;
        loop {
            attempt = match attempt {
                (Lookup::Found(row), _) => return Ok((row, source)),
                (Lookup::Wait(seq), view) => {
                    let committed =
                        Box::pin(self.wait_for_key(shard, view, key, seq, deadline)).await?;
                    waited_for = committed.then_some(seq);
                    self.try_read(shard, key, waited_for, Source::Memory)?
                }
                (Lookup::Miss, _) => {
                    source = Source::Disk;
                    let (shard, key) = (Arc::clone(shard), key.clone());
                    let read =
                        move |reads: &Self| reads.try_read(&shard, &key, waited_for, Source::Disk);
                    Box::pin(self.in_pool(Lane::Point, (party, 1), deadline, read)).await?
                }
            };
        }
    }

    /// Makes one attempt at a linearizable read. Also returns the view that admitted it.
    fn try_read(
        &self,
        shard: &Shard,
        key: &[u8],
        waited_for: Option<Seq>,
        source: Source,
    ) -> Result<(Lookup, ReadView), Refusal> {
        let (view, state) = {
            let replica = shard.replica.read();
            let state = holds(&replica, key).then(|| state_after(&replica, key, waited_for));
            (replica.read_view(), state)
        };
        let state = state.ok_or_else(|| self.refusals.wrong_shard(shard.id, key))?;
        self.admit(shard, &view)?;
        let lookup = self.lookup(key, state, &view, source)?;
        if matches!(lookup, Lookup::Found(_)) {
            self.verify(shard, &view)?;
        }
        Ok((lookup, view))
    }

    /// Resolves a key from its overlay state and, if needed, the engine.
    pub(crate) fn lookup(
        &self,
        key: &[u8],
        state: KeyState,
        view: &ReadView,
        source: Source,
    ) -> Result<Lookup, Refusal> {
        let deltas = match state {
            KeyState::WaitFor(seq) => return Ok(Lookup::Wait(seq)),
            KeyState::Committed(row) => return Ok(Lookup::Found(row)),
            KeyState::InEngine => None,
            KeyState::Pieces(deltas) => Some(deltas),
        };
        let mut row = None;
        if deltas.as_ref().is_none_or(AppendDeltas::needs_row) {
            row = match self.engine_row(key, source) {
                Ok(stored) => stored.map(|row| row.into_row(view.log_time)),
                Err(RowError::Miss) => return Ok(Lookup::Miss),
                Err(RowError::Refused(refusal)) => return Err(refusal),
            };
        }
        if let Some(deltas) = deltas {
            row = deltas.resolve(row).map_err(|why| missing_base(&why))?;
        }
        Ok(Lookup::Found(row))
    }

    /// Like [`Self::lookup`] for [`KeyState::InEngine`] and [`Source::Memory`], with the caller's
    /// way to copy a value.
    pub(crate) fn lookup_cached(
        &self,
        key: &[u8],
        view: &ReadView,
        mut copy: impl FnMut(&[u8]) -> Bytes,
    ) -> Lookup {
        let cached = self.storage.engine.get_cached_with(key, &mut copy);
        cached.map_or(Lookup::Miss, |stored| {
            Lookup::Found(stored.map(|row| row.into_row(view.log_time)))
        })
    }

    /// Reads a key from the engine. Returns `None` if the key is absent.
    pub(crate) fn engine_row(
        &self,
        key: &[u8],
        source: Source,
    ) -> Result<Option<StoredRow>, RowError> {
        let refused = |why| RowError::Refused(self.on_engine_error(&why));
        match source {
            Source::Memory => self.storage.engine.get_cached(key).ok_or(RowError::Miss),
            Source::Disk => self.storage.engine.get(key).map_err(refused),
        }
    }

    /// Serves a stale read, which needs no lease: waits until the replica has committed what the
    /// client has seen, then returns the newest committed row.
    pub(crate) async fn wait_and_get_stale(
        self: &Arc<Self>,
        party: Party,
        shard: &Arc<Shard>,
        key: &Bytes,
        bound: StaleBound,
        deadline: Mono,
    ) -> Result<(Option<Row>, Freshness), Refusal> {
        let (seen, bound) = (
            bound.seen,
            self.wait_for_seen(shard, &only(key), bound, deadline)
                .await?,
        );
        let mut attempt = self.get_stale(shard, key, bound, Source::Memory)?;
        loop {
            if let Some((row, freshness)) = attempt {
                return Ok((row, at_least(freshness, seen)));
            }
            let (shard, key) = (Arc::clone(shard), key.clone());
            let read = move |reads: &Self| reads.get_stale(&shard, &key, bound, Source::Disk);
            attempt = self
                .in_pool(Lane::Point, (party, 1), deadline, read)
                .await?;
        }
    }

    /// Returns the position that this replica must have committed for a client that has seen `seen`.
    ///
    /// The halves of a split count on independently, and a client that has missed the split takes
    /// them for one shard. A recovery (M3) takes positions back. Under a lease, a position beyond
    /// the log is therefore one of the other half or of the lost history, and the log has all that
    /// the client can have seen of this one (R2).
    pub(crate) fn position_for(&self, shard: &Shard, seen: Seq) -> Seq {
        let (view, last) = {
            let replica = shard.replica.read();
            (replica.read_view(), replica.last())
        };
        let topology = &self.topology;
        let is_foreign = seen > last
            && view.admit(clock::now()).is_ok()
            && (shard.recovered() > Epoch::ZERO
                || topology.parent(shard.id).is_some()
                || topology.last_child(shard.id).is_some());
        if is_foreign { last } else { seen }
    }

    /// Waits until this replica has committed everything that the client has seen, usually its own
    /// writes, and for the locks that a read of `range` finds. Returns the bound in positions
    /// of this shard.
    pub(crate) async fn wait_for_seen(
        &self,
        shard: &Shard,
        range: &KeyRange,
        mut bound: StaleBound,
        deadline: Mono,
    ) -> Result<StaleBound, Refusal> {
        let is_locked = |replica: &Replica, seq| replica.locked_key(range, seq, false).is_some();
        if let Some((view, seq)) = self.stale_wait(shard, bound, is_locked) {
            if is_bounded(bound) {
                // Every member's log has all acknowledged writes. If this one lacks them, the read
                // that follows is refused.
                bound.seen = seq;
                self.wait_for_range(shard, view, range, seq, deadline)
                    .await?;
            } else {
                self.wait_briefly(shard, view, deadline, is_locked).await;
            }
        }
        Ok(bound)
    }

    /// Waits for the locks that a stale read without a bound has found in `view`, but never fails it.
    ///
    /// A transaction across shards returns version 0, and on the wire that bound looks like none. Its
    /// client must still read it, and other clients must still read while its home is blocked.
    pub(crate) async fn wait_briefly(
        &self,
        shard: &Shard,
        view: ReadView,
        deadline: Mono,
        is_locked: impl Fn(&Replica, Seq) -> bool,
    ) {
        let (now, seq) = (clock::now(), view.commit);
        let limit = now.plus(UNBOUNDED_LOCK_WAIT);
        let until = limit.min(give_up_at(now, deadline));
        let is_blocked = |replica: &Replica| is_locked(replica, seq);
        let waited = self.wait_while(shard, view, seq, until, is_blocked).await;
        if waited.is_err() && until == limit {
            shard.locks_stuck_to.store(seq.get(), Ordering::Relaxed);
        }
    }

    /// Returns the position for whose commit and locks a stale read must wait, if any.
    pub(crate) fn stale_wait(
        &self,
        shard: &Shard,
        bound: StaleBound,
        is_locked: impl Fn(&Replica, Seq) -> bool,
    ) -> Option<(ReadView, Seq)> {
        let replica = shard.replica.read();
        let view = replica.read_view();
        if view.commit >= bound.seen {
            let stuck = || Seq::new(shard.locks_stuck_to.load(Ordering::Relaxed));
            let must_wait = is_locked(&replica, view.commit)
                && (is_bounded(bound) || !is_locked(&replica, stuck()));
            return must_wait.then_some((view, view.commit));
        }
        drop(replica);
        Some((view, self.position_for(shard, bound.seen)))
    }

    /// Attempts a stale read without waiting for a commit. Returns `None` if the row is not in
    /// `source`.
    pub(crate) fn get_stale(
        &self,
        shard: &Shard,
        key: &[u8],
        bound: StaleBound,
        source: Source,
    ) -> Result<Option<(Option<Row>, Freshness)>, Refusal> {
        let (view, state, locks) = {
            let replica = shard.replica.read();
            let state = holds(&replica, key).then(|| replica.committed_state(key));
            let locks = StaleLocks {
                up_to_seen: replica.is_locked(key, bound.seen),
                up_to_commit: replica.is_locked(key, replica.commit()),
            };
            (replica.read_view(), state, locks)
        };
        let state = state.ok_or_else(|| self.refusals.wrong_shard(shard.id, key))?;
        let mut freshness = self.admit_stale(shard, &view, bound, locks)?;
        let row = match self.lookup(key, state, &view, source)? {
            Lookup::Found(row) => row,
            // The committed state leaves out pending effects, so there is no wait.
            Lookup::Wait(_) => None,
            Lookup::Miss => return Ok(None),
        };
        // The engine may have advanced since the view was taken.
        let version = row.as_ref().map_or(Seq::ZERO, |row| row.version);
        if source == Source::Disk || version > view.commit {
            // The state may have been wiped while the read waited for the disk, and a newer version
            // may be a position in a shard that has been split off.
            self.check_still_synced(shard, &view)?;
        }
        self.metrics.reads.inc();
        self.topology.recency.on_reads([key]);
        shard.meter.on_read(key);
        self.record_served(source, 1);
        freshness.applied = freshness.applied.max(version);
        Ok(Some((row, freshness)))
    }

    /// Checks that the replica has stayed synced since `view` was taken (rule S1).
    pub(crate) fn check_still_synced(&self, shard: &Shard, view: &ReadView) -> Result<(), Refusal> {
        let after = shard.replica.read().read_view();
        let checked = if after.epoch == view.epoch {
            view.admit_stale().and(after.admit_stale())
        } else {
            Err(ReadRefusal::Changed)
        };
        checked.map_err(|why| self.unreadable(shard, why))
    }

    /// Checks a stale read against its bound, and returns the freshness to report.
    pub(crate) fn admit_stale(
        &self,
        shard: &Shard,
        view: &ReadView,
        bound: StaleBound,
        locks: StaleLocks,
    ) -> Result<Freshness, Refusal> {
        view.admit_stale()
            .map_err(|why| self.unreadable(shard, why))?;
        if locks.up_to_seen {
            let why = "the chain changed while the read waited for a transaction; retry";
            return Err(Refusal::new(Reason::TooStale, why));
        }
        // A read that has not outlasted the lock may lack a transaction of any age.
        let lag = view
            .lag(clock::now())
            .filter(|_| is_bounded(bound) || !locks.up_to_commit);
        let lag_ms = lag.map_or(Freshness::LAG_UNKNOWN, |lag| {
            // Round up, so that the lag is never understated.
            u64::try_from(lag.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
        });
        if bound.lag_ms_max.is_some_and(|max| lag_ms > max) {
            let why = match lag {
                Some(_) => format!("the replica may lack the last {lag_ms} ms; try another member"),
                None => "the replica has not been up to date since it started; try another member"
                    .into(),
            };
            return Err(Refusal::new(Reason::TooStale, why));
        }
        if view.commit < bound.seen {
            let why = format!(
                "the replica is at seq {}, but the client has seen {}; try another member",
                view.commit, bound.seen
            );
            // A client that has missed a split sends its position in the parent.
            let parent = self.topology.parent(shard.id);
            let route = parent.and_then(|_| self.topology.chain(shard.id));
            let refusal = Refusal::new(Reason::TooStale, why);
            return Err(self.topology.with_chain(route, refusal));
        }
        Ok(Freshness {
            applied: view.commit,
            lag_ms,
        })
    }

    pub(crate) fn admit(&self, shard: &Shard, view: &ReadView) -> Result<(), Refusal> {
        view.admit(clock::now())
            .map_err(|why| self.unreadable(shard, why))
    }

    /// Checks the lease again after the state was read, with a fresh view and clock (R2). Returns
    /// that view.
    pub(crate) fn verify(&self, shard: &Shard, view: &ReadView) -> Result<ReadView, Refusal> {
        let after = shard.replica.read().read_view();
        view.verify(&after, clock::now())
            .map_err(|why| self.unreadable(shard, why))?;
        Ok(after)
    }

    fn unreadable(&self, shard: &Shard, why: ReadRefusal) -> Refusal {
        let refusal = Refusal::new(
            Reason::NotReady,
            format!("shard {}: {why}; try another member", shard.id),
        );
        self.metrics.record_refusal(Reason::NotReady.as_str());
        let refusal = refusal.retry_after(Duration::from_millis(20));
        self.topology.with_route(shard.id, refusal)
    }

    /// Waits until `seq` is committed and not withheld (F1). Returns false if the epoch changes or the log is truncated
    /// first.
    pub(crate) async fn wait_for_commit(
        &self,
        shard: &Shard,
        view: ReadView,
        seq: Seq,
        deadline: Mono,
    ) -> Result<bool, Refusal> {
        let is_withheld = |replica: &Replica| replica.readable() < seq;
        self.wait_while(shard, view, seq, deadline, is_withheld)
            .await
    }

    /// Waits until `seq` is committed and `is_blocked` no longer holds, which only a commit or a
    /// disclosure may bring about. Returns false like [`Self::wait_for_commit`].
    pub(super) async fn wait_while(
        &self,
        shard: &Shard,
        view: ReadView,
        seq: Seq,
        deadline: Mono,
        is_blocked: impl Fn(&Replica) -> bool,
    ) -> Result<bool, Refusal> {
        // Subscribe before checking, so that no change in between is missed.
        let mut moved = shard.moved.subscribe();
        loop {
            let (now_view, last, is_blocked) = {
                let replica = shard.replica.read();
                (replica.read_view(), replica.last(), is_blocked(&replica))
            };
            if now_view.epoch != view.epoch || last < seq {
                return Ok(false);
            }
            if now_view.commit >= seq && !is_blocked {
                return Ok(true);
            }
            let left = clock::until(deadline);
            if left.is_zero() || tokio::time::timeout(left, moved.changed()).await.is_err() {
                let id = shard.id;
                let why = if now_view.commit >= seq && shard.replica.read().disclosed() < seq {
                    format!(
                        "the read depends on a write that has too few copies in shard {id}: retry, \
                         read it as stale, or see `catena why chain/{id}`"
                    )
                } else {
                    format!("seq {seq} of shard {id} was not committed in time")
                };
                return Err(Refusal::new(Reason::Deadline, why));
            }
        }
    }

    /// Queues a repair for a failed engine read, and returns a refusal that sends the client to
    /// another member.
    pub(crate) fn on_engine_error(&self, why: &EngineError) -> Refusal {
        if self.corruption.is_log_due(clock::now()) {
            tracing::error!(%why, "cannot read the state");
        }
        self.corruption.suspect(why);
        Refusal::new(Reason::NotReady, format!("{why}; try another member"))
    }
}

/// Returns the refusal for an append whose base value is missing. The fault is local, so another
/// member can serve the read.
pub(crate) fn missing_base(why: &MissingBase) -> Refusal {
    tracing::error!(%why, "the state is inconsistent with the log");
    Refusal::new(Reason::NotReady, format!("{why}; try another member"))
}

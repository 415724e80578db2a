//! A bounded set of connections. A full pool evicts its least useful connection.
//!
//! A new connection has not yet identified itself as a peer, a node or an operator, so it cannot be
//! refused. Waiting for a free permit instead would let idle clients lock out all other callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::accept::socket::Activity;

/// A connection is not evicted before it has been idle for this long. Its first request follows
/// the handshake at once, and its next one a round trip after the response.
const IDLE_MIN: Duration = Duration::from_millis(250);
/// An unauthenticated connection that has sent nothing is not evicted before this age. A client's
/// first bytes travel right behind the last packet of its TCP handshake.
const SILENT_MIN: Duration = Duration::from_millis(25);
/// A connection with a call in flight is not evicted before this age: most calls end sooner.
const BUSY_MIN: Duration = Duration::from_secs(1);
/// Pause before a full pool looks for a connection to evict again.
const EVICT_RETRY: Duration = Duration::from_millis(10);

/// Returns the number of files that this process may have open.
#[must_use]
pub fn open_files_max() -> usize {
    let soft = getrlimit(Resource::Nofile).current;
    soft.map_or(usize::MAX, |soft| {
        usize::try_from(soft).unwrap_or(usize::MAX)
    })
}

/// A bounded pool of connection permits. Clones share the same permits.
#[derive(Clone, Debug)]
pub struct Pool {
    permits: Arc<Semaphore>,
    members: Arc<Mutex<Members>>,
}

#[derive(Debug, Default)]
struct Members {
    /// The activity of each connection, keyed by admission order, oldest first.
    by_age: BTreeMap<u64, Arc<Activity>>,
    admitted: u64,
}

/// One connection's permit, returned on drop.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) activity: Arc<Activity>,
    members: Arc<Mutex<Members>>,
    key: u64,
    _permit: OwnedSemaphorePermit,
}

impl Pool {
    /// Creates a pool for `connections_max` connections, and at least one.
    #[must_use]
    pub fn new(connections_max: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(connections_max.max(1))),
            members: Arc::default(),
        }
    }

    /// Takes a free permit, if there is one.
    pub(crate) fn try_admit(&self, activity: &Arc<Activity>) -> Option<Slot> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        Some(self.slot(permit, activity))
    }

    /// Takes a permit, and evicts a connection if none is free.
    pub(crate) async fn admit(&self, activity: &Arc<Activity>) -> Slot {
        if let Some(slot) = self.try_admit(activity) {
            return slot;
        }
        loop {
            self.evict();
            let freed = Arc::clone(&self.permits).acquire_owned();
            // The semaphore is never closed.
            if let Ok(Ok(permit)) = tokio::time::timeout(EVICT_RETRY, freed).await {
                return self.slot(permit, activity);
            }
        }
    }

    /// Takes a permit, and evicts only unauthenticated connections for it. Returns `None` if
    /// authenticated ones hold all permits.
    pub(crate) async fn admit_over_strangers(&self, activity: &Arc<Activity>) -> Option<Slot> {
        loop {
            if let Some(slot) = self.try_admit(activity) {
                return Some(slot);
            }
            if !self.members.lock().evict_stranger() {
                return self.try_admit(activity);
            }
            let freed = Arc::clone(&self.permits).acquire_owned();
            if let Ok(Ok(permit)) = tokio::time::timeout(EVICT_RETRY, freed).await {
                return Some(self.slot(permit, activity));
            }
        }
    }

    fn slot(&self, permit: OwnedSemaphorePermit, activity: &Arc<Activity>) -> Slot {
        activity.restart_clock();
        let activity = Arc::clone(activity);
        let mut members = self.members.lock();
        members.admitted += 1;
        let key = members.admitted;
        members.by_age.insert(key, Arc::clone(&activity));
        Slot {
            activity,
            members: Arc::clone(&self.members),
            key,
            _permit: permit,
        }
    }

    /// Closes an unauthenticated connection, a silent one first. Only if there is none does it
    /// close the oldest idle connection, or else the oldest busy one. Never closes a peer's.
    fn evict(&self) {
        let members = self.members.lock();
        if members.evict_stranger() {
            return;
        }
        let idle = members.candidates().find(|one| one.idle_for() >= IDLE_MIN);
        let victim = idle.or_else(|| members.candidates().find(|one| one.age() >= BUSY_MIN));
        if let Some(victim) = victim {
            victim.evict();
        }
    }
}

impl Members {
    /// Returns the connections that may be evicted, oldest first.
    fn candidates(&self) -> impl Iterator<Item = &Arc<Activity>> {
        let all = self.by_age.values();
        all.filter(|one| !one.has_peer() && !one.is_evicted())
    }

    /// Closes an unauthenticated connection if one is old enough, a silent one first. Returns false
    /// if there is none of any age.
    fn evict_stranger(&self) -> bool {
        let strangers = || self.candidates().filter(|one| one.is_on_probation());
        let has_strangers = strangers().next().is_some();
        let silent = strangers().find(|one| !one.has_sent() && one.age() >= SILENT_MIN);
        if let Some(victim) = silent.or_else(|| strangers().find(|one| one.age() >= IDLE_MIN)) {
            victim.evict();
        }
        has_strangers
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.members.lock().by_age.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Polls `admit` until it has evicted `expected`, checks that it spared `others`, and admits.
    async fn replace(pool: &Pool, expected: Slot, others: &[&Slot]) -> Slot {
        let activity = Arc::new(Activity::new());
        let mut admitting = Box::pin(pool.admit(&activity));
        while !expected.activity.is_evicted() {
            assert!((&mut admitting).now_or_never().is_none(), "over capacity");
            assert!(others.iter().all(|slot| !slot.activity.is_evicted()));
            tokio::time::sleep(EVICT_RETRY).await;
        }
        drop(expected);
        admitting.await
    }

    #[tokio::test]
    async fn a_full_pool_evicts_idle_connections_then_busy_ones_and_never_peers() {
        let pool = Pool::new(3);
        let try_admit = || pool.try_admit(&Arc::new(Activity::new()));
        let [peer, busy, idle] = [(); 3].map(|()| try_admit().expect("a permit"));
        assert!(try_admit().is_none());
        peer.activity.begin_call(true);
        busy.activity.begin_call(false);

        let newer = replace(&pool, idle, &[&peer, &busy]).await;
        newer.activity.begin_call(false);
        let _newest = replace(&pool, busy, &[&peer, &newer]).await;
        assert_eq!(pool.members.lock().by_age.len(), 3);
    }

    #[tokio::test]
    async fn an_unauthenticated_connection_is_evicted_before_an_older_idle_one() {
        let pool = Pool::new(2);
        let try_admit = || pool.try_admit(&Arc::new(Activity::new()));
        let [idle, stranger] = [(); 2].map(|()| try_admit().expect("a permit"));
        stranger.activity.mark_unauthenticated();
        replace(&pool, stranger, &[&idle]).await;
    }

    #[tokio::test]
    async fn admission_over_strangers_evicts_no_authenticated_connection() {
        let pool = Pool::new(2);
        let new = || Arc::new(Activity::new());
        let [idle, stranger] = [(); 2].map(|()| pool.try_admit(&new()).expect("a permit"));
        stranger.activity.mark_unauthenticated();
        let close = async move {
            while !stranger.activity.is_evicted() {
                tokio::task::yield_now().await;
            }
            drop(stranger);
        };
        let newer = new();
        let (admitted, ()) = tokio::join!(pool.admit_over_strangers(&newer), close);
        assert!(admitted.is_some());
        assert!(pool.admit_over_strangers(&new()).await.is_none());
        assert!(!idle.activity.is_evicted() && !newer.is_evicted());
    }
}

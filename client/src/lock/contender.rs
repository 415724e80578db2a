//! The task that acquires a lock.
//!
//! It outlives the caller's future, and stops only between requests. A canceled acquisition can
//! therefore remove what it wrote.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use super::follower::Follower;
use super::held::{Lock, Tenure};
use super::queue::Queue;
use super::rules::lease::Lease;
use super::rules::row::{Holder, Step, UNCONFIRMED, step};
use super::{not_a_lock, now, pauses, remove};
use crate::limits::{
    LOCK_ACQUIRE_PAUSE_MAX, LOCK_LATE_CONFIRMATIONS_MAX, LOCK_RESOLVE_ATTEMPTS_MAX,
};
use crate::{Batch, BatchOutcome, Cause, Client, Error, Expect, Value};

/// One attempt to become the holder of a lock.
#[derive(Debug)]
pub(super) struct Contender {
    client: Client,
    name: Bytes,
    ttl: Duration,
    /// The contender's row before its confirmation.
    claim: Holder,
    queue: Queue,
    /// True from the sending of a claim until another client's row is found.
    is_claiming: bool,
    /// The row of the latest confirmation that was sent.
    confirmation: Option<Bytes>,
    /// The number of confirmations that were too late to start a lease.
    late_confirmations: u32,
}

enum Progress {
    Acquired(Box<Tenure>),
    /// The contender must wait until this key is gone.
    Blocked(Bytes),
}

impl Contender {
    pub(super) fn new(client: Client, name: Bytes, ttl: Duration, claim: Holder) -> Self {
        Self {
            queue: Queue::new(&client, &name),
            client,
            name,
            ttl,
            claim,
            is_claiming: false,
            confirmation: None,
            late_confirmations: 0,
        }
    }

    /// Acquires the lock, or gives up once the sender of `stop` is dropped.
    pub(super) async fn run(mut self, stop: watch::Receiver<()>) -> Result<Option<Lock>, Error> {
        let result = match self.contend(stop).await {
            Ok(Some(tenure)) => return Ok(Some(Lock::start(tenure, self.queue))),
            other => other.map(|_| None),
        };
        let withdraw = async {
            let rows = [self.claim.encode()].into_iter().chain(self.confirmation);
            for row in rows.filter(|_| self.is_claiming) {
                // A row that cannot be deleted expires.
                if remove(&self.client, &self.name, &row).await != Ok(false) {
                    break;
                }
            }
        };
        futures::join!(withdraw, self.queue.leave());
        result
    }

    async fn contend(&mut self, mut stop: watch::Receiver<()>) -> Result<Option<Tenure>, Error> {
        let mut pause = pauses(&self.client, LOCK_ACQUIRE_PAUSE_MAX);
        let mut resolve_attempts = 0;
        loop {
            let result = match self.attempt().await {
                Ok(Progress::Acquired(tenure)) => return Ok(Some(*tenure)),
                Ok(Progress::Blocked(_)) if stop.has_changed().is_err() => return Ok(None),
                Ok(Progress::Blocked(_)) if !self.queue.is_joined() => {
                    self.queue.join(&self.claim.owner, self.ttl).await
                }
                Ok(Progress::Blocked(key)) => tokio::select! {
                    result = self.wait_for_removal(&key) => result,
                    _ = stop.changed() => return Ok(None),
                },
                Err(error) => Err(error),
            };
            let Err(error) = result else { continue };
            if !error.is_unknown() && !error.is_unavailable() {
                return Err(error);
            }
            tracing::debug!(%error, "acquiring a lock failed; retrying");
            tokio::select! {
                () = tokio::time::sleep(pause()) => {}
                _ = stop.changed() => {
                    resolve_attempts += 1;
                    if !error.is_unknown() || resolve_attempts > LOCK_RESOLVE_ATTEMPTS_MAX {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn attempt(&mut self) -> Result<Progress, Error> {
        // A claim with an unknown outcome may block the whole queue, so it is resolved first.
        if !self.is_claiming
            && let Some(predecessor) = self.queue.predecessor().await?
        {
            return Ok(Progress::Blocked(predecessor));
        }
        self.is_claiming = true;
        let row = self.write_claim().await?;
        let step = step(&self.claim.owner, &row);
        self.is_claiming = matches!(step, Step::Confirm { .. });
        match step {
            Step::Confirm { token } => Ok(Progress::Acquired(Box::new(
                self.confirm(row, token).await?,
            ))),
            Step::Wait => Ok(Progress::Blocked(self.name.clone())),
            Step::NotALock => Err(not_a_lock(&self.name)),
        }
    }

    /// Writes the claim if the lock is free, and returns the row that the lock has then.
    async fn write_claim(&self) -> Result<Value, Error> {
        let (name, claim) = (&self.name, self.claim.encode());
        let batch = Batch::new()
            .within_one_shard()
            .expect(name.clone(), Expect::Absent)
            .read(name.clone())
            .put_with_ttl(name.clone(), claim.clone(), self.ttl);
        let response = self.client.batch(batch).await?;
        if let BatchOutcome::Written(written) = response.done {
            return Ok(Value {
                value: claim,
                version: written.version,
                shard: written.shard,
                ttl: Some(self.ttl),
                freshness: None,
            });
        }
        let row = response.rows.and_then(|mut rows| rows.pop().flatten());
        row.ok_or_else(|| unresolved("the response to a claim of the lock was lost"))
    }

    /// Replaces the contender's own row with one that has the token, which starts the lease.
    async fn confirm(&mut self, found: Value, token: u64) -> Result<Tenure, Error> {
        debug_assert_ne!(token, UNCONFIRMED, "versions start at 1");
        let mut holder = self.claim.clone();
        holder.token = token;
        let (name, row) = (&self.name, holder.encode());
        self.confirmation = Some(row.clone());
        // The version alone could belong to another client's write after `catena chain recover`.
        let batch = Batch::new()
            .within_one_shard()
            .expect(name.clone(), Expect::Version(found.version))
            .expect(name.clone(), Expect::Value(found.value))
            .put_with_ttl(name.clone(), row.clone(), self.ttl);
        let sent = now();
        let response = self.client.batch(batch).await?;
        let lease = Lease::start(self.ttl, sent, now())
            .filter(|_| matches!(response.done, BatchOutcome::Written(_)));
        let Some(lease) = lease else {
            self.late_confirmations += 1;
            if self.late_confirmations < LOCK_LATE_CONFIRMATIONS_MAX {
                return Err(unresolved("the lock was not confirmed in time"));
            }
            return Err(Error::Failed(Cause::Invalid(format!(
                "writes take more than half of the lock's TTL, {:?}; use a longer TTL",
                self.ttl
            ))));
        };
        let (client, name) = (self.client.clone(), name.clone());
        Ok(Tenure::new(client, name, self.ttl, holder, lease))
    }

    /// Waits until `key` is gone, or until a delayed claim of this contender arrives there.
    async fn wait_for_removal(&self, key: &Bytes) -> Result<(), Error> {
        let mut follower = Follower::new(&self.client, key);
        let claim = self.claim.encode();
        while follower.next().await?.is_some_and(|row| row != claim) {}
        Ok(())
    }
}

/// Returns the error of an attempt after which the lock may have the contender's row.
fn unresolved(why: &str) -> Error {
    Error::Unknown(Cause::Interrupted(why.into()))
}

//! A contender's entry in the queue of a lock.
//!
//! Each waiter watches only the entry before its own, and the first one watches the lock. A release
//! therefore wakes one waiter, however many there are.

use std::time::Duration;

use bytes::Bytes;

use super::rules::lease::RENEWALS_PER_TTL;
use super::rules::ticket;
use super::{not_a_lock, runtime};
use crate::limits::LOCK_WAITER_TTL_MAX;
use crate::node::Task;
use crate::{Batch, Cause, Client, Error, Expect, ScanRange};

/// The queue of one lock, as one contender uses it.
#[derive(Debug)]
pub(super) struct Queue {
    client: Client,
    name: Bytes,
    /// The key of the contender's entry, and the task that keeps it alive.
    entry: Option<(Bytes, Task)>,
}

impl Queue {
    pub(super) fn new(client: &Client, name: &Bytes) -> Self {
        Self {
            client: client.clone(),
            name: name.clone(),
            entry: None,
        }
    }

    pub(super) const fn is_joined(&self) -> bool {
        self.entry.is_some()
    }

    /// Returns the key of the entry before the contender's, or of the last one if it has none.
    pub(super) async fn predecessor(&self) -> Result<Option<Bytes>, Error> {
        let mut range = ScanRange::prefix(ticket::prefix(&self.name)).reversed();
        if let Some((key, _)) = &self.entry {
            range = range.after(key);
        }
        let mut scan = self.client.scan(range.keys_only().limited(1));
        match scan.next().await? {
            Some(row) if row.ttl.is_none() => Err(not_a_lock(&row.key)),
            row => Ok(row.map(|row| row.key)),
        }
    }

    /// Adds an entry at the end. The write is unconditional, so a waiter whose entry expired during
    /// a pause gets its position back.
    pub(super) async fn join(&mut self, owner: &str, lock_ttl: Duration) -> Result<(), Error> {
        let last = self.predecessor().await?;
        let key = ticket::key_behind(&self.name, last.as_deref(), owner)
            .ok_or_else(|| not_a_lock(&last.unwrap_or_default()))?;
        let ttl = lock_ttl.min(LOCK_WAITER_TTL_MAX);
        let written = self.client.put_with_ttl(key.clone(), "", ttl).await;
        let (client, entry) = (self.client.clone(), key.clone());
        let refresh = async move {
            loop {
                tokio::time::sleep(ttl / RENEWALS_PER_TTL).await;
                // A failure can only cost this waiter its turn.
                let written = client.put_with_ttl(entry.clone(), "", ttl).await;
                if matches!(written, Err(Error::Failed(Cause::ReadOnly(_)))) {
                    // A full disk or quota accepts the put only if it cannot create the row.
                    let renewal = Batch::new().expect(entry.clone(), Expect::Present);
                    let renewal = renewal.put_with_ttl(entry.clone(), "", ttl);
                    drop(client.batch(renewal.within_one_shard()).await);
                }
            }
        };
        self.entry = Some((key, Task::spawn(runtime(&self.client), refresh)));
        written.map(drop)
    }

    /// Deletes the entry, if there is one. An entry that cannot be deleted expires.
    pub(super) async fn leave(self) {
        if let Some((key, refresh)) = self.entry {
            drop(refresh);
            drop(self.client.delete(key).await);
        }
    }
}

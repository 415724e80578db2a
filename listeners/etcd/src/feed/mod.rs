//! The feed: one SDK watch of the namespace, which keeps the index current (K3).

mod commit;
mod load;
mod preload;

use std::sync::atomic::Ordering;

use catena_client::plan::watch::parse_token;
use catena_client::{Client, Watch, WatchEvent, WatchRange};
use catena_proto::ids::Epoch;
use catena_proto::range::printable;

use self::commit::Commit;
pub(crate) use self::load::load;
pub(crate) use self::preload::{Preloaded, preload};
use crate::error::Error;
use crate::rows::Rows;
use crate::store::{Store, revision_of};

/// The reason why a namespace must be loaded again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    #[error("its rows were changed at position {0}, and not by a listener")]
    Foreign(i64),
    #[error(transparent)]
    Cluster(#[from] catena_client::Error),
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The watch of a namespace.
#[derive(Debug)]
pub(crate) struct Feed {
    watch: Watch,
    /// Events that the watch has returned, and that come next.
    unread: Vec<WatchEvent>,
    /// The position of the start, or of the last event.
    position: i64,
    /// The shard's recovery epoch. A later one ends the watch.
    recovered: Epoch,
}

impl Feed {
    async fn open(client: &Client, rows: &Rows) -> Result<Self, End> {
        let watch = client
            .watch(WatchRange::prefix(rows.prefix.clone()))
            .await?;
        check_undivided(client, rows)?;
        let positions = parse_token(&watch.token()).map(|(_, positions)| positions);
        let Ok([start]) = positions.as_deref() else {
            return Err(Error::NoLeader.into());
        };
        Ok(Self {
            position: revision_of(start.seq),
            recovered: start.recovered.unwrap_or(Epoch::ZERO),
            watch,
            unread: Vec::new(),
        })
    }

    /// Returns the next events, or none about once a second. It is cancel-safe.
    async fn next(&mut self) -> Result<Vec<WatchEvent>, catena_client::Error> {
        let mut events = std::mem::take(&mut self.unread);
        if events.is_empty() {
            events = self.watch.next().await?;
        }
        if let Some(last) = events.last() {
            self.position = revision_of(last.seq);
        }
        Ok(events)
    }

    /// Applies each record to the store, until the namespace must be loaded again.
    pub(crate) async fn follow(&mut self, store: &Store) -> End {
        loop {
            let applied = match self.next().await {
                Ok(events) => self.apply(store, &events),
                // The next call resumes from the same position.
                Err(error) if error.is_unavailable() => continue,
                Err(error) => Err(error.into()),
            };
            if let Err(end) = applied {
                return end;
            }
            // An empty response counts too, since it shows that an idle feed is current.
            store.mark_fed();
        }
    }

    fn apply(&self, store: &Store, events: &[WatchEvent]) -> Result<(), End> {
        // K1: an operator may split the shard at any time, and two logs give no common order.
        check_undivided(&store.client, store.rows())?;
        let commits = parse(store.rows(), events)?;
        for commit in &commits {
            if let Some(state) = &commit.state {
                // K10: a restore has brought this row, with revisions of another history.
                let is_own = state.cluster == store.client.cluster().to_string()
                    && state.recovered == self.recovered.get();
                if !is_own {
                    return Err(End::Foreign(commit.position));
                }
                store
                    .exists
                    .send_if_modified(|exists| !std::mem::replace(exists, true));
            }
            if commit.is_anchor_deleted {
                store.is_unanchored.store(true, Ordering::Relaxed);
            }
        }
        {
            // The values are cached before the index wakes the watches, which would otherwise all
            // read them.
            let mut recent = store.recent.lock();
            for (key, record, value) in commits.iter().flat_map(|commit| &commit.values) {
                if let Some(value) = value {
                    recent.insert(key, record, value);
                }
            }
        }
        store.update(|index| {
            for commit in &commits {
                if commit.is_revision {
                    let records = commit.values.iter().map(|(key, record, _)| (*key, *record));
                    index.apply(commit.position, records);
                    commit.mark_tombstones(index);
                }
                for (key, modified) in &commit.moved {
                    index.mark_moved(key, *modified);
                }
                if let Some(state) = &commit.state {
                    index.apply_state(state, commit.position);
                }
                for (key, modified) in &commit.purged {
                    index.forget(key, *modified);
                }
            }
        })?;
        let mut ended = store.ended_leases.lock();
        for commit in &commits {
            ended.extend(&commit.ended_timers);
            for id in &commit.deleted_leases {
                ended.remove(id);
            }
        }
        if !ended.is_empty() {
            store.lease_ended.notify_one();
        }
        Ok(())
    }
}

fn parse<'a>(rows: &Rows, events: &'a [WatchEvent]) -> Result<Vec<Commit<'a>>, End> {
    // The events of one batch share its position, and only together show whether a listener wrote
    // it.
    let records = events.chunk_by(|one, other| one.seq == other.seq);
    let commit = |events: &'a [WatchEvent]| {
        Commit::parse(rows, events).ok_or(End::Foreign(revision_of(events[0].seq)))
    };
    records.map(commit).collect()
}

/// Checks that the namespace lies in one shard, as far as the client knows (K1).
fn check_undivided(client: &Client, rows: &Rows) -> Result<(), Error> {
    // No key of the namespace follows this one.
    let last = [&rows.prefix[..], &[u8::MAX; 8]].concat();
    let (Some(first), Some(last)) = (client.locate(&rows.prefix), client.locate(&last)) else {
        return Ok(());
    };
    if first.shard == last.shard {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "the keys with the prefix `{}` are divided between the shards {} and {}: set \
         `etcd_namespace` to another name, or restore a backup into a new cluster",
        printable(&rows.prefix),
        first.shard,
        last.shard
    )))
}

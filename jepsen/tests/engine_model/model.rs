//! The expected state of an engine, and the states that a crash may leave.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use catena_chainnode::engine::{
    Batch, Page, PageLimit, Progress, SessionRowChange, StoredRow, StoredSession,
};
use catena_proto::access::SessionOwner;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq, SessionId, ShardId};
use catena_proto::transaction::OpenRecord;

/// All shards of the test. Their boundaries are the multiples of [`SHARD_WIDTH`] in a key's first
/// byte.
pub(crate) const SHARDS: [Shard; 3] = [Shard(0), Shard(1), Shard(2)];
const SHARD_WIDTH: u8 = 0x55;

/// An index into [`SHARDS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shard(u8);

impl Shard {
    pub(crate) fn id(self) -> ShardId {
        ShardId::new(1 + u64::from(self.0))
    }

    /// Returns the lowest and the highest first byte of the shard's keys.
    pub(crate) fn first_bytes(self) -> (u8, u8) {
        let low = self.0 * SHARD_WIDTH;
        let is_last = self == SHARDS[2];
        (low, low + SHARD_WIDTH - u8::from(!is_last))
    }

    pub(crate) fn range(self) -> KeyRange {
        let (low, high) = self.first_bytes();
        KeyRange {
            start: Bytes::from_iter((low > 0).then_some(low)),
            end: high.checked_add(1).map(|end| Bytes::from(vec![end])),
        }
    }
}

/// A change that a crash keeps or loses atomically.
#[derive(Clone, Debug)]
pub(crate) enum Mutation {
    Apply(Shard, Batch),
    Wipe(Shard, Progress),
}

/// The expected contents of an engine at one point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(crate) rows: BTreeMap<Bytes, StoredRow>,
    shards: [ShardState; SHARDS.len()],
}

#[derive(Clone, Debug, Default)]
struct ShardState {
    progress: Progress,
    sessions: BTreeMap<SessionId, StoredSession>,
    owners: BTreeMap<SessionId, SessionOwner>,
    transactions: BTreeMap<Seq, Bytes>,
}

impl ShardState {
    fn session(&mut self, session: SessionId) -> &mut StoredSession {
        self.sessions.entry(session).or_insert(StoredSession {
            session,
            used: LogTime::ZERO,
            slots: Vec::new(),
        })
    }

    fn change_session(&mut self, change: &SessionRowChange) {
        match change {
            SessionRowChange::Used(session, used) => self.session(*session).used = *used,
            SessionRowChange::Slot(row) => {
                let slots = &mut self.session(row.session).slots;
                slots.retain(|old| old.slot != row.slot);
                slots.push(*row);
                slots.sort_by_key(|row| row.slot);
            }
            SessionRowChange::Owner(session, owner) => {
                self.owners.insert(*session, *owner);
            }
            SessionRowChange::Transaction(seq, Some(bytes)) => {
                self.transactions.insert(*seq, bytes.clone());
            }
            SessionRowChange::Transaction(seq, None) => drop(self.transactions.remove(seq)),
            SessionRowChange::Dependency(_) | SessionRowChange::DependencyExpired(_) => {
                unreachable!("the workload names no position")
            }
            SessionRowChange::Closed(session) => {
                self.sessions.remove(session);
                self.owners.remove(session);
            }
        }
    }
}

impl State {
    pub(crate) fn mutate(&mut self, mutation: &Mutation) {
        match mutation {
            Mutation::Apply(shard, batch) => self.apply(*shard, batch),
            Mutation::Wipe(shard, progress) => {
                let range = shard.range();
                self.rows.retain(|key, _| !range.contains(key));
                self.shards[usize::from(shard.0)] = ShardState {
                    progress: progress.clone(),
                    ..ShardState::default()
                };
            }
        }
    }

    fn apply(&mut self, shard: Shard, batch: &Batch) {
        for change in &batch.rows {
            let is_newer = |row: &StoredRow| row.version >= change.seq;
            if batch.merge && self.rows.get(&change.key).is_some_and(is_newer) {
                continue;
            }
            match &change.row {
                Some(row) => self.rows.insert(change.key.clone(), row.clone()),
                None => self.rows.remove(&change.key),
            };
        }
        let shard = &mut self.shards[usize::from(shard.0)];
        shard.progress = batch.progress.clone();
        for change in &batch.sessions {
            shard.change_session(change);
        }
    }

    pub(crate) fn progress(&self, shard: Shard) -> &Progress {
        &self.shards[usize::from(shard.0)].progress
    }

    pub(crate) fn sessions(&self, shard: Shard) -> Vec<StoredSession> {
        let sessions = &self.shards[usize::from(shard.0)].sessions;
        sessions.values().cloned().collect()
    }

    pub(crate) fn session_owners(&self, shard: Shard) -> &BTreeMap<SessionId, SessionOwner> {
        &self.shards[usize::from(shard.0)].owners
    }

    pub(crate) fn transactions(&self, shard: Shard) -> Vec<OpenRecord> {
        let open = self.shards[usize::from(shard.0)].transactions.clone();
        let record = |(seq, bytes)| OpenRecord { seq, bytes };
        open.into_iter().map(record).collect()
    }

    /// Returns the rows of a range in key order. Bounds in the wrong order give no rows.
    pub(crate) fn within(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &StoredRow)> {
        let end = range.end.as_ref().map(|end| end.max(&range.start).clone());
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows.range((Bound::Included(range.start.clone()), end))
    }

    pub(crate) fn page(&self, range: &KeyRange, limit: PageLimit, reverse: bool) -> Page {
        let mut rows = self.within(range);
        let (mut page, mut bytes) = (Page::default(), 0);
        while let Some((key, row)) = if reverse {
            rows.next_back()
        } else {
            rows.next()
        } {
            bytes += key.len() + row.value.len();
            if page.rows.len() >= limit.rows || (bytes > limit.bytes && !page.rows.is_empty()) {
                page.more = true;
                break;
            }
            page.rows.push((key.clone(), row.clone()));
        }
        page
    }

    /// Returns key, version and expiry time of the shard's expiring rows, the earliest first.
    pub(crate) fn expiring(&self, shard: Shard) -> Vec<(Bytes, Seq, LogTime)> {
        let range = shard.range();
        let mut expiring: Vec<_> = self
            .within(&range)
            .filter_map(|(key, row)| Some((key.clone(), row.version, row.expires?)))
            .collect();
        expiring.sort_by_key(|(.., expires)| *expires);
        expiring
    }
}

/// The engine's expected state: the current one, the last one known to be durable, and the
/// mutations in between.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) current: State,
    pub(crate) durable: State,
    pub(crate) unflushed: Vec<Mutation>,
}

impl Model {
    pub(crate) fn mutate(&mut self, mutation: Mutation) {
        self.current.mutate(&mutation);
        self.unflushed.push(mutation);
    }

    /// Records a successful flush, after which no earlier mutation may be lost.
    pub(crate) fn mark_durable(&mut self) {
        for mutation in self.unflushed.drain(..) {
            self.durable.mutate(&mutation);
        }
    }
}

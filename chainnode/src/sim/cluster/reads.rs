//! Simulated client reads. A linearizable read or scan has two steps, admission and response; a
//! stale read has one.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, NodeId, Seq, ShardId};
use catena_proto::op::Row;
use catena_proto::time::Mono;

use super::world::World;
use crate::replica::{KeyState, PageLimit, ReadView, Replica, merge};

/// A read that was admitted and has not responded yet.
#[derive(Clone, Debug)]
pub(in crate::sim) struct Admitted {
    view: ReadView,
    response: ReadResponse,
    /// The newest version acknowledged before the read began.
    min_version: Seq,
    /// The moment at which the read began, for the checks across shards.
    began: usize,
}

/// A point read that has not been admitted yet.
#[derive(Clone, Debug)]
pub(in crate::sim) struct WaitingRead {
    shard: ShardId,
    key: Bytes,
    /// As in [`Admitted`].
    min_version: Seq,
    began: usize,
    /// The position that its last try has to wait for, and the epoch of that try.
    waits_for: Option<(Epoch, Seq)>,
}

/// The response to a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadResponse {
    /// The result of a point read.
    Row {
        /// The key.
        key: Bytes,
        /// Value and version, or `None` if the key is absent.
        row: Option<(Bytes, Seq)>,
    },
    /// A page of a scan.
    Page {
        /// The part of the range that the page covers completely.
        range: KeyRange,
        /// The rows, in scan order.
        rows: Vec<(Bytes, Row)>,
    },
}

/// The response to a stale read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleReadResponse {
    /// Value and version, or `None` if the key is absent.
    pub row: Option<(Bytes, Seq)>,
    /// The position at which the row was read.
    pub seq: Seq,
    /// An upper bound on the staleness; `None` if the node cannot know it.
    pub lag: Option<Duration>,
}

impl World {
    fn reader(&self, n: u64) -> Result<(&Replica, Mono), String> {
        let node = self.nodes.get(&n).filter(|node| node.paused.is_none());
        let node = node.filter(|node| node.is_up).ok_or("the node is down")?;
        let replica = node.replica.as_ref().ok_or("the node has no replica")?;
        Ok((replica, self.clock(n)))
    }

    /// Runs a point read up to the moment before its response. [`World::finish_read`] completes it.
    ///
    /// # Errors
    /// The reason for a refusal, or the position that the read waits for.
    pub fn admit(&mut self, n: u64, key: &[u8]) -> Result<(), String> {
        let mut read = self.new_read(key);
        let tried = self.try_read(n, &mut read);
        tried.inspect_err(|_| self.check_unserved_read(n, &read.key))
    }

    fn new_read(&self, key: &[u8]) -> WaitingRead {
        let key = Bytes::copy_from_slice(key);
        WaitingRead {
            shard: self.shard(),
            min_version: self.oracle.min_version(&key),
            began: self.ledger.now(),
            key,
            waits_for: None,
        }
    }

    /// Begins a point read that keeps its place if it has to wait. See [`World::continue_read`].
    pub(in crate::sim) fn await_read(
        &mut self,
        n: u64,
        key: &[u8],
    ) -> Result<ReadResponse, String> {
        let read = self.new_read(key);
        self.waiting_reads.insert(n, read);
        self.continue_read(n)
    }

    /// Tries a node's waiting read again, and completes it if it need not wait any more.
    pub(in crate::sim) fn continue_read(&mut self, n: u64) -> Result<ReadResponse, String> {
        let mut read = self.waiting_reads.remove(&n).ok_or("no read waits")?;
        self.within(read.shard, |world| {
            let tried = world.try_read(n, &mut read);
            if read.waits_for.is_some() {
                world.waiting_reads.insert(n, read);
            }
            tried.and_then(|()| world.finish_read(n))
        })
    }

    /// Returns true if a read at node `n` waits for a commit or a lock.
    #[must_use]
    pub fn has_waiting_read(&self, n: u64) -> bool {
        self.waiting_reads.contains_key(&n)
    }

    /// Admits a read. One that has waited in this epoch waits for nothing newer (T11).
    fn try_read(&mut self, n: u64, read: &mut WaitingRead) -> Result<(), String> {
        let waited = read.waits_for.take();
        let (replica, now) = self.reader(n)?;
        let view = replica.read_view();
        view.admit(now)
            .map_err(|refusal| format!("refused: {refusal}"))?;
        let key = key_in_range(replica, &read.key)?;
        let epoch = replica.chain().map_or(Epoch::ZERO, |chain| chain.epoch);
        let state = match waited.filter(|(since, _)| *since == epoch) {
            Some((_, seq)) if replica.is_settled(&key, seq) => replica.committed_state(&key),
            Some((_, seq)) => KeyState::WaitFor(seq),
            None => replica.key_state(&key),
        };
        if let KeyState::WaitFor(seq) = state {
            read.waits_for = Some((epoch, seq));
            return Err(if replica.is_locked(&key, seq) {
                "waits for a lock".to_owned()
            } else {
                wait_for(replica, seq)
            });
        }
        let row = self.row(n, &key, state)?;
        self.node(n).admitted = Some(Admitted {
            view,
            response: ReadResponse::Row { key, row },
            min_version: read.min_version,
            began: read.began,
        });
        Ok(())
    }

    fn row(&self, n: u64, key: &Bytes, state: KeyState) -> Result<Option<(Bytes, Seq)>, String> {
        let stored = || {
            let (value, version) = self.nodes.get(&n)?.disk.state.rows.get(key)?.clone();
            Some(Row {
                value,
                version,
                ttl: None,
            })
        };
        let row = match state {
            KeyState::Committed(row) => row,
            KeyState::Pieces(pieces) => pieces.resolve(stored()).map_err(|why| why.to_string())?,
            KeyState::InEngine | KeyState::WaitFor(_) => stored(),
        };
        Ok(row.map(|row| (row.value, row.version)))
    }

    /// Like [`World::admit`], for a page of a scan.
    ///
    /// # Errors
    /// The reason for a refusal, or the position that the scan waits for.
    pub fn admit_page(
        &mut self,
        n: u64,
        range: KeyRange,
        rows_max: usize,
        reverse: bool,
    ) -> Result<(), String> {
        let (replica, now) = self.reader(n)?;
        let view = replica.read_view();
        view.admit(now)
            .map_err(|refusal| format!("refused: {refusal}"))?;
        let own = replica
            .chain()
            .map_or_else(|| self.range(), |chain| chain.range.clone());
        let range = intersect(range, own);
        let overlay = replica.overlay_range(&range);
        let limit = PageLimit {
            rows: rows_max,
            bytes: usize::MAX,
        };
        let page = merge(
            self.engine_page(n, &range, limit, reverse),
            overlay,
            limit,
            reverse,
        );
        let page = page.map_err(|why| why.to_string())?;
        let pending = replica.first_pending(&range, reverse);
        let wait = replica.range_wait(&range);
        let range = page.covered(range, reverse);
        if let Some(seq) = wait.filter(|_| pending.is_some_and(|key| range.contains(&key))) {
            return Err(wait_for(replica, seq));
        }
        if let Some(key) = replica.page_obstacle(&range, reverse) {
            return Err(format!("waits for the lock on {}", key.escape_ascii()));
        }
        let began = self.ledger.now();
        let min_version = self.oracle.min_version_in(&range);
        let rows = page.rows;
        let response = ReadResponse::Page { range, rows };
        self.node(n).admitted = Some(Admitted {
            view,
            response,
            min_version,
            began,
        });
        Ok(())
    }

    /// Returns a page of the model engine, and whether more rows follow.
    fn engine_page(
        &self,
        n: u64,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
    ) -> (Vec<(Bytes, Row)>, bool) {
        let Some(node) = self.nodes.get(&n) else {
            return (Vec::new(), false);
        };
        let found = node.disk.state.rows.iter();
        let found = found.filter(|(key, _)| range.contains(key));
        let mut rows: Vec<(Bytes, Row)> = found
            .map(|(key, (value, version))| {
                let row = Row {
                    value: value.clone(),
                    version: *version,
                    ttl: None,
                };
                (key.clone(), row)
            })
            .collect();
        if reverse {
            rows.reverse();
        }
        let more = rows.len() > limit.rows;
        rows.truncate(limit.rows);
        (rows, more)
    }

    /// Verifies an admitted read (R2), and returns its response.
    ///
    /// # Errors
    /// The reason why the result is discarded, or that no read was admitted.
    pub fn finish_read(&mut self, n: u64) -> Result<ReadResponse, String> {
        let now = self.clock(n);
        let node = self.node(n);
        if node.paused.is_some() {
            return Err("the process is paused".into());
        }
        let Some(read) = node.admitted.take() else {
            return Err("no read was admitted".into());
        };
        let Some(replica) = &node.replica else {
            return Err("the node is down".into());
        };
        read.view
            .verify(&replica.read_view(), now)
            .map_err(|refusal| format!("discarded: {refusal}"))?;
        self.check_lease(n);
        let id = NodeId::new(n);
        match &read.response {
            ReadResponse::Row { key, row } => {
                let version = row.as_ref().map_or(Seq::ZERO, |(_, version)| *version);
                self.oracle.on_read(id, key, version, read.min_version);
            }
            ReadResponse::Page { range, rows } => {
                self.oracle.on_page(id, range, rows, read.min_version)
            }
        }
        self.check_read_copies(n, &read.response, read.min_version);
        self.check_decisions_shown(read.began, &read.response);
        self.answers.push(read.response.clone());
        Ok(read.response)
    }

    /// Runs a stale read, which needs no lease and returns the newest state that this node knows to
    /// be committed.
    ///
    /// # Errors
    /// The reason for a refusal.
    pub fn read_stale(&mut self, n: u64, key: &[u8]) -> Result<StaleReadResponse, String> {
        let (replica, now) = self.reader(n)?;
        let view = replica.read_view();
        view.admit_stale()
            .map_err(|refusal| format!("refused: {refusal}"))?;
        let key = key_in_range(replica, key)?;
        let state = replica.committed_state(&key);
        let (seq, lag) = (view.commit, view.lag(now));
        let row = self.row(n, &key, state)?;
        let response = StaleReadResponse { row, seq, lag };
        self.oracle.on_stale(NodeId::new(n), &key, &response);
        Ok(response)
    }
}

/// Describes a read's wait for the record at `seq`.
fn wait_for(replica: &Replica, seq: Seq) -> String {
    if seq <= replica.commit() {
        format!("waits until {seq} is disclosed")
    } else {
        format!("waits until {seq} is committed")
    }
}

/// P2: returns `key`, unless it is outside the range of the replica's config.
fn key_in_range(replica: &Replica, key: &[u8]) -> Result<Bytes, String> {
    if replica
        .chain()
        .is_none_or(|chain| chain.range.contains(key))
    {
        Ok(Bytes::copy_from_slice(key))
    } else {
        Err("refused: the key is in another shard".to_owned())
    }
}

/// Clips the requested range to the shard's range.
fn intersect(requested: KeyRange, shard: KeyRange) -> KeyRange {
    KeyRange {
        start: requested.start.max(shard.start),
        end: match (requested.end, shard.end) {
            (Some(requested), Some(shard)) => Some(requested.min(shard)),
            (requested, shard) => requested.or(shard),
        },
    }
}

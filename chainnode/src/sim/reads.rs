//! Reads of a stage's clients: of a key or a range, in two halves (DESIGN §3.3), and stale ones in one.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{NodeId, Seq};
use catena_proto::op::Row;
use catena_proto::time::Mono;

use super::world::World;
use crate::replica::{KeyState, PageLimit, ReadPage, ReadView, Replica, merge};

/// A read between its halves.
#[derive(Clone, Debug)]
pub(super) struct Admitted {
    view: ReadView,
    response: ReadResponse,
    /// What was acknowledged before it began.
    min_version: Seq,
}

/// A read's answer that left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadResponse {
    /// Of one key.
    Row {
        /// The key.
        key: Bytes,
        /// Value and version, or `None` if it is absent.
        row: Option<(Bytes, Seq)>,
    },
    /// Of a range.
    Page {
        /// The part of it that the rows tell all about.
        range: KeyRange,
        /// What was found, in key order.
        rows: Vec<(Bytes, Row)>,
    },
}

/// What a read without a lease was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleReadResponse {
    /// Value and version, or `None` if it is absent.
    pub row: Option<(Bytes, Seq)>,
    /// The position that it was read at.
    pub seq: Seq,
    /// How old that may be; `None` if the node cannot know.
    pub lag: Option<Duration>,
}

impl World {
    fn reader(&self, n: u64) -> Result<(&Replica, Mono), String> {
        let node = self.nodes.get(&n).filter(|node| node.paused.is_none());
        let replica = node.and_then(|node| node.replica.as_ref());
        let replica = replica.ok_or("the node is down")?;
        Ok((replica, self.clock(n)))
    }

    /// A read up to the point where its answer is about to leave.
    ///
    /// # Errors
    /// Why it is refused, or what it waits for.
    pub fn admit(&mut self, n: u64, key: &[u8]) -> Result<(), String> {
        let (replica, now) = self.reader(n)?;
        let view = replica.read_view();
        view.admit(now)
            .map_err(|refusal| format!("refused: {refusal}"))?;
        let key = Bytes::copy_from_slice(key);
        let row = match replica.key_state(&key) {
            KeyState::WaitFor(seq) => return Err(format!("waits until {seq} is committed")),
            state => self.row(n, &key, state)?,
        };
        let min_version = self.oracle.min_version(&key);
        let response = ReadResponse::Row { key, row };
        self.node(n).admitted = Some(Admitted {
            view,
            response,
            min_version,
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

    /// As [`World::admit`], for a page of a scan.
    ///
    /// # Errors
    /// Why it is refused, or what it waits for.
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
        let range = common(range, self.range());
        if let Some(seq) = replica.range_wait(&range) {
            return Err(format!("waits until {seq} is committed"));
        }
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
        let range = covered(range, &page, reverse);
        let min_version = self.oracle.min_version_in(&range);
        let rows = page.rows;
        let response = ReadResponse::Page { range, rows };
        self.node(n).admitted = Some(Admitted {
            view,
            response,
            min_version,
        });
        Ok(())
    }

    /// Rows as the engine would give them, and whether there are more.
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

    /// The answer of an admitted read leaves, or is thrown away (R2).
    ///
    /// # Errors
    /// Why it is thrown away; also if there was none.
    pub fn finish_read(&mut self, n: u64) -> Result<ReadResponse, String> {
        let now = self.clock(n);
        let node = self.node(n);
        if node.paused.is_some() {
            return Err("the process is stopped".into());
        }
        let Some(read) = node.admitted.take() else {
            return Err("nothing was read".into());
        };
        let Some(replica) = &node.replica else {
            return Err("the node is down".into());
        };
        read.view
            .verify(&replica.read_view(), now)
            .map_err(|refusal| format!("thrown away: {refusal}"))?;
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
        self.answers.push(read.response.clone());
        Ok(read.response)
    }

    /// A read that asks for no lease: the newest state that this node holds for committed.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn read_stale(&mut self, n: u64, key: &[u8]) -> Result<StaleReadResponse, String> {
        let (replica, now) = self.reader(n)?;
        let view = replica.read_view();
        view.admit_stale()
            .map_err(|refusal| format!("refused: {refusal}"))?;
        let key = Bytes::copy_from_slice(key);
        let state = replica.committed_state(&key);
        let (seq, lag) = (view.commit, view.lag(now));
        let row = self.row(n, &key, state)?;
        let response = StaleReadResponse { row, seq, lag };
        self.oracle.on_stale(NodeId::new(n), &key, &response);
        Ok(response)
    }
}

/// A page ends where its shard does.
fn common(requested: KeyRange, shard: KeyRange) -> KeyRange {
    KeyRange {
        start: requested.start.max(shard.start),
        end: match (requested.end, shard.end) {
            (Some(requested), Some(shard)) => Some(requested.min(shard)),
            (requested, shard) => requested.or(shard),
        },
    }
}

/// The part of a range that a page tells all about.
fn covered(range: KeyRange, page: &ReadPage, reverse: bool) -> KeyRange {
    let Some(last) = page.resume.clone() else {
        return range;
    };
    if reverse {
        return KeyRange {
            start: last,
            ..range
        };
    }
    KeyRange {
        end: Some([&last[..], &[0]].concat().into()),
        ..range
    }
}

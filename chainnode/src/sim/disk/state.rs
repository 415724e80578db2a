//! A model of the storage engine for the simulation. The real engines have their own conformance
//! tests.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq, SessionId};
use catena_proto::message::{SessionState, SlotState, StatePage, StateRow};
use catena_proto::record::{Effect, Header, NewValue, ORIGIN_NONE, Record, SessionChange};
use catena_proto::transaction::{OpenRecord, TransactionPayload};

use crate::replica::{ChunkRead, StateProgress, apply_delta};

/// The model engine's sessions and progress for one replica, and the rows of its node.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// Value and version by key.
    pub rows: BTreeMap<Bytes, (Bytes, Seq)>,
    /// The deadline of each key that has a TTL.
    pub lives: BTreeMap<Bytes, LogTime>,
    /// Sessions by id.
    pub sessions: BTreeMap<SessionId, SessionState>,
    /// The open prepares and decisions, by position.
    pub transactions: BTreeMap<Seq, Bytes>,
    /// The applied position, and the progress of any state transfer.
    pub progress: StateProgress,
}

impl State {
    pub(in crate::sim) const fn swap_rows(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.rows, &mut other.rows);
        std::mem::swap(&mut self.lives, &mut other.lives);
    }

    pub(in crate::sim) fn record(&mut self, seq: Seq, record: Record, merge_until: Seq) {
        let opened = Header::from(&record).opened_session(seq);
        for Effect {
            key,
            value,
            expires,
        } in record.effects
        {
            let there = self.rows.get(&key);
            let merging = seq <= merge_until;
            if merging && there.is_some_and(|(_, version)| *version >= seq) {
                continue;
            }
            let version = value.version(seq);
            let value = match value {
                NewValue::Gone => None,
                NewValue::Whole(value) | NewValue::Restored { value, .. } => Some(value),
                NewValue::Longer(end) => match apply_delta(seq, &end, there.cloned(), merging) {
                    Ok(None) => continue,
                    Ok(value) => value,
                    Err(why) => panic!("the engine would stop the node: {why}"),
                },
            };
            self.set(key, value, version, expires);
        }
        if let Some(request) = record.request
            && let Some(session) = self.sessions.get_mut(&request.session)
        {
            session.used = record.at;
            session.slots.retain(|s| s.slot != request.slot);
            let (slot, no, outcome) = (request.slot, request.no, record.outcome);
            session.slots.push(SlotState {
                slot,
                no,
                seq,
                outcome,
            });
        }
        match record.session {
            SessionChange::None => {}
            SessionChange::Open | SessionChange::OpenOwned(_) => {
                let session = opened;
                let state = SessionState {
                    session,
                    used: record.at,
                    slots: Vec::new(),
                    owner: record.session.owner(),
                };
                self.sessions.insert(session, state);
            }
            SessionChange::Close(id) => {
                self.sessions.remove(&id);
            }
        }
        self.progress.log_time = record.at;
    }

    /// Opens or closes the record of a transaction.
    pub(in crate::sim) fn transaction(&mut self, seq: Seq, payload: TransactionPayload<'_>) {
        match payload.closes {
            Some(opened) => self.transactions.remove(&opened),
            None => (self.transactions).insert(seq, Bytes::copy_from_slice(payload.bytes)),
        };
    }

    pub(in crate::sim) fn open_records(&self) -> Vec<OpenRecord> {
        let records = self.transactions.clone().into_iter();
        records
            .map(|(seq, bytes)| OpenRecord { seq, bytes })
            .collect()
    }

    pub(in crate::sim) fn row(&self, key: &Bytes) -> Option<StateRow> {
        let (value, version) = self.rows.get(key)?;
        Some(StateRow {
            key: key.clone(),
            value: value.clone(),
            version: *version,
            expires: self.lives.get(key).copied(),
        })
    }

    /// Writes or removes a row.
    pub(in crate::sim) fn set(
        &mut self,
        key: Bytes,
        value: Option<Bytes>,
        version: Seq,
        expires: Option<LogTime>,
    ) {
        match expires.filter(|_| value.is_some()) {
            Some(at) => self.lives.insert(key.clone(), at),
            None => self.lives.remove(&key),
        };
        match value {
            Some(value) => self.rows.insert(key, (value, version)),
            None => self.rows.remove(&key),
        };
    }
}

/// Reads a state transfer chunk of at most two rows, so that transfers take several chunks.
pub(in crate::sim) fn page(state: &State, range: &KeyRange, read: &ChunkRead) -> StatePage {
    let after = read.after.clone();
    let mut rows: Vec<StateRow> = state
        .rows
        .keys()
        .filter(|key| range.contains(key) && after.as_ref().is_none_or(|a| *key > a))
        .filter_map(|key| state.row(key))
        .collect();
    let last = rows.len() <= 2;
    rows.truncate(2);
    StatePage {
        packed: None,
        damaged: Vec::new(),
        link: read.link,
        page_no: read.page_no,
        applied: state.progress.applied,
        applied_origin: state.progress.applied_origin.unwrap_or(ORIGIN_NONE),
        log_time: state.progress.log_time,
        rows,
        last,
        sessions: if read.page_no == 0 {
            state.sessions.values().cloned().collect()
        } else {
            Vec::new()
        },
        transactions: if read.page_no == 0 {
            state.open_records()
        } else {
            Vec::new()
        },
        dependencies: Vec::new(),
        state_bytes: 0,
        done_bytes: 0,
    }
}

//! The changes of the engine's sessions and open transactions that follow from records and from
//! state transfers.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq, SessionId, SlotNo};
use catena_proto::message::SessionState;
use catena_proto::record::{Header, SessionChange};
use catena_proto::transaction::{Dependencies, OpenRecord, TransactionPayload, TransactionRecord};
use foldhash::fast::FixedState;

use crate::engine::{SessionRowChange, SlotRow};

/// The session changes of one batch, with only the newest use of each session and slot.
#[derive(Default)]
pub(super) struct SessionRows {
    used: HashMap<SessionId, LogTime, FixedState>,
    slots: HashMap<(SessionId, SlotNo), SlotRow, FixedState>,
    /// Owners and closes, in log order.
    ordered: Vec<SessionRowChange>,
    /// The records of transactions that open and close. Most do both within one batch, and are left
    /// out.
    transactions: BTreeMap<Seq, Option<Bytes>>,
    /// The positions that the closing records name. Those of an open record are stored with it.
    dependencies: Dependencies,
}

impl SessionRows {
    /// Adds the changes of the record at `seq`.
    #[inline]
    pub(super) fn add(&mut self, seq: Seq, record: &Header) {
        if let Some(request) = record.request {
            self.used.insert(request.session, record.at);
            let slot = SlotRow {
                session: request.session,
                slot: request.slot,
                no: request.no,
                seq,
                outcome: record.outcome,
            };
            self.slots.insert((request.session, request.slot), slot);
        }
        match record.session {
            SessionChange::None => {}
            SessionChange::Open | SessionChange::OpenOwned(_) => {
                let (id, owner) = (record.opened_session(seq), record.session.owner());
                self.used.insert(id, record.at);
                self.ordered
                    .extend(owner.map(|owner| SessionRowChange::Owner(id, owner)));
            }
            SessionChange::Close(id) => {
                self.used.remove(&id);
                self.slots.retain(|(session, _), _| *session != id);
                self.ordered.push(SessionRowChange::Closed(id));
            }
        }
    }

    /// Adds the payload of the record at `seq`, which is part of `records`.
    pub(super) fn add_transaction(
        &mut self,
        seq: Seq,
        payload: TransactionPayload<'_>,
        records: &Bytes,
    ) {
        match payload.closes {
            None => drop(
                self.transactions
                    .insert(seq, Some(records.slice_ref(payload.bytes))),
            ),
            Some(opened) => {
                let record = TransactionRecord::decode(records.slice_ref(payload.bytes));
                let record = record.expect("records are checked before they enter the log");
                self.dependencies.extend(record.named());
                if self.transactions.remove(&opened).is_none() {
                    self.transactions.insert(opened, None);
                }
            }
        }
    }

    pub(super) fn into_changes(self) -> Vec<SessionRowChange> {
        let mut changes = self.ordered;
        changes.extend(
            self.used
                .into_iter()
                .map(|(id, at)| SessionRowChange::Used(id, at)),
        );
        changes.extend(self.slots.into_values().map(SessionRowChange::Slot));
        let transactions = self.transactions.into_iter();
        changes.extend(transactions.map(|(seq, bytes)| SessionRowChange::Transaction(seq, bytes)));
        let dependencies = self.dependencies.positions();
        changes.extend(dependencies.map(SessionRowChange::Dependency));
        changes
    }
}

/// Returns the change that stores an open record of a state transfer.
pub(super) fn opened(record: &OpenRecord) -> SessionRowChange {
    SessionRowChange::Transaction(record.seq, Some(record.bytes.clone()))
}

/// Returns the changes that store the sessions of a state transfer.
pub(super) fn transferred(sessions: &[SessionState]) -> Vec<SessionRowChange> {
    let mut changes = Vec::new();
    for state in sessions {
        let session = state.session;
        changes.push(SessionRowChange::Used(session, state.used));
        changes.extend(
            state
                .owner
                .map(|owner| SessionRowChange::Owner(session, owner)),
        );
        changes.extend(state.slots.iter().map(|slot| {
            SessionRowChange::Slot(SlotRow {
                session,
                slot: slot.slot,
                no: slot.no,
                seq: slot.seq,
                outcome: slot.outcome,
            })
        }));
    }
    changes
}

#[cfg(test)]
mod tests {
    use catena_proto::access::SessionOwner;
    use catena_proto::ids::{RequestNo, ShardId};
    use catena_proto::op::{Outcome, RequestId};

    use super::*;
    use crate::engine::{Batch, EngineKind, EngineOptions, open};
    use crate::transfer::runtime::state_transfer::read_sessions;

    /// Applies the changes to a new engine, and reads its sessions back.
    fn stored(sessions: Vec<SessionRowChange>) -> Vec<SessionState> {
        let (dir, shard) = (tempfile::tempdir().expect("a directory"), ShardId::new(1));
        let engine = open::open(EngineKind::Memory, dir.path(), EngineOptions::default());
        let engine = engine.expect("an engine");
        let batch = Batch {
            sessions,
            ..Batch::default()
        };
        engine.apply(shard, batch).expect("a batch");
        read_sessions(&*engine.view().expect("a view"), shard).expect("sessions")
    }

    #[test]
    fn an_owner_passes_from_the_log_through_the_engine_to_the_next_replica() {
        let owner = SessionOwner::from_bytes([7; 16]);
        let write = RequestId {
            session: SessionId::new(1),
            slot: SlotNo::new(0),
            no: RequestNo::new(1),
        };
        let records = [
            (None, SessionChange::OpenOwned(owner)),
            (None, SessionChange::Open),
            (None, SessionChange::OpenOwned(owner)),
            (Some(write), SessionChange::None),
            (None, SessionChange::Close(SessionId::new(3))),
        ];
        let mut rows = SessionRows::default();
        for (seq, (request, session)) in (1..).zip(records) {
            let header = Header {
                at: LogTime::new(seq),
                request,
                outcome: Outcome::NotANumber,
                session,
            };
            rows.add(Seq::new(seq), &header);
        }
        let source = stored(rows.into_changes());
        let found = source
            .iter()
            .map(|s| (s.session.get(), s.owner, s.slots.len()));
        assert_eq!(
            found.collect::<Vec<_>>(),
            [(1, Some(owner), 1), (2, None, 0)]
        );
        assert_eq!(stored(transferred(&source)), source);
    }
}

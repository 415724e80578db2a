//! The one way in which a head adds a record to the batch of a step.

use catena_proto::ids::{LogTime, Seq, SessionId};
use catena_proto::op::Outcome;
use catena_proto::record::{Record, SessionChange};
use catena_proto::transaction::TransactionPayload;

use super::record_batch::{RecordBatch, session_record};
use super::stamps::Stamps;
use crate::replica::expiry::Expiry;
use crate::replica::log::overlay::Overlay;
use crate::replica::session::sessions::Sessions;
use crate::space::quota::Allowances;

/// A batch, and the state that each of its records changes. That state changes only by records.
pub(in crate::replica) struct Appender<'a> {
    pub(in crate::replica) batch: &'a mut RecordBatch,
    sessions: &'a mut Sessions,
    overlay: &'a mut Overlay,
    expiry: &'a mut Expiry,
    pub(in crate::replica) stamps: &'a mut Stamps,
    pub(in crate::replica) allowances: &'a mut Allowances,
}

impl<'a> Appender<'a> {
    #[inline]
    pub(in crate::replica) const fn new(
        batch: &'a mut RecordBatch,
        sessions: &'a mut Sessions,
        overlay: &'a mut Overlay,
        expiry: &'a mut Expiry,
        stamps: &'a mut Stamps,
        allowances: &'a mut Allowances,
    ) -> Self {
        Self {
            batch,
            sessions,
            overlay,
            expiry,
            stamps,
            allowances,
        }
    }

    pub(in crate::replica) const fn sessions(&self) -> &Sessions {
        self.sessions
    }

    /// Adds a record, and makes it visible to later requests of the batch. Returns its position.
    #[inline]
    pub(in crate::replica) fn add(
        &mut self,
        record: Record,
        payload: Option<TransactionPayload<'_>>,
    ) -> Seq {
        let seq = self.batch.push(&record, payload);
        // The result is part of the record. Every member derives the same session table from its
        // log, so the next head recognizes the retry.
        self.sessions.add(seq, &record);
        for effect in record.effects {
            if let Some(expires) = effect.expires
                && !effect.value.is_gone()
            {
                self.expiry.note(seq, record.at, expires);
            }
            self.stamps.on_write(&effect.key);
            self.allowances.on_logged(seq, &effect);
            self.overlay.add(seq, effect);
        }
        seq
    }

    pub(in crate::replica) fn close_session(&mut self, session: SessionId) {
        let change = SessionChange::Close(session);
        let record = session_record(self.batch.at, Outcome::SessionClosed, change);
        self.add(record, None);
    }

    /// Makes the expiry search return to `expires`, a past deadline that the next record writes.
    pub(in crate::replica) fn note_overdue(&mut self, expires: LogTime) {
        self.expiry.note(self.batch.next, expires, expires);
    }
}

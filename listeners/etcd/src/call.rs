//! The context of one call: the store that serves it, its caller's rights and its response.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::errors::Refusal;
use catena_proto::range::KeyRange;
use catena_shares::{Party, REQUEST_COST, Slot};
use futures::stream::BoxStream;

use crate::access::{Caller, Need, denied};
use crate::budget::{Budget, Charge, Chunk};
use crate::error::{Error, Result};
use crate::limits::WAIT_TIMEOUT;
use crate::rows::Rows;
use crate::store::Store;
use crate::wire::{put_message, span};

/// A response, as gRPC messages.
pub(crate) enum Reply {
    One(Chunk),
    /// The parts of a large response, or the responses of a streaming call.
    Stream(BoxStream<'static, Result<Chunk>>),
}

impl Reply {
    pub(crate) fn of(response: &impl prost::Message, charge: Charge) -> Self {
        let mut bytes = Vec::new();
        put_message(response, &mut bytes);
        Self::One(charge.holding(bytes))
    }
}

/// The context of one call.
pub(crate) struct Call {
    pub(crate) store: Arc<Store>,
    /// `None` if rights are not checked.
    pub(crate) caller: Option<Arc<dyn Caller>>,
    pub(crate) party: Party,
    pub(crate) has_token: bool,
    /// True if the response will be converted to JSON.
    pub(crate) is_json: bool,
    /// True if the client wants a stream to end while the listener is not current (K9).
    pub(crate) requires_leader: bool,
}

impl Call {
    /// Waits until a request of this size may run, if the connection is heavy.
    pub(crate) async fn enter(&self, bytes: usize) -> Result<Slot> {
        let throttle = &self.store.namespace.throttle;
        let slot = throttle.enter_within(self.party, REQUEST_COST + bytes, WAIT_TIMEOUT);
        slot.await.ok_or(Error::TooManyRequests)
    }

    /// Returns an empty charge for the call's values and response.
    pub(crate) fn charge(&self) -> Charge {
        self.charge_in(&self.store.namespace.responses)
    }

    /// Returns the same in the budget for writes or for watches.
    pub(crate) fn charge_in(&self, budget: &Arc<Budget>) -> Charge {
        let charge = budget.charge(self.party);
        if self.is_json {
            charge.for_json()
        } else {
            charge
        }
    }

    pub(crate) fn check_read(&self, key: &Bytes, range_end: &Bytes) -> Result<()> {
        self.check(|caller, rows| caller.check(Need::Read(&rows.keys(&span(key, range_end)))))
    }

    pub(crate) fn check_span(&self, span: &KeyRange) -> Result<()> {
        self.check(|caller, rows| caller.check(Need::Read(&rows.keys(span))))
    }

    pub(crate) fn check_write(&self, key: &[u8]) -> Result<()> {
        self.check(|caller, rows| caller.check(Need::Write(&rows.key(key))))
    }

    pub(crate) fn check_delete(&self, key: &Bytes, range_end: &Bytes) -> Result<()> {
        if range_end.is_empty() {
            return self.check_write(key);
        }
        self.check(|caller, rows| caller.check(Need::Delete(&rows.keys(&span(key, range_end)))))
    }

    /// Checks that the caller may read and write every key.
    pub(crate) fn check_owner(&self) -> Result<()> {
        self.check(|caller, rows| caller.check(Need::Delete(&rows.all_keys())))
    }

    /// Returns true if no check of a single key can fail.
    pub(crate) fn is_owner(&self) -> bool {
        self.caller.as_ref().is_none_or(|caller| {
            caller.reads_all(&self.store.rows().all_keys()) && self.check_owner().is_ok()
        })
    }

    /// Checks that the caller may write some key.
    pub(crate) fn check_writer(&self) -> Result<()> {
        self.check(|caller, rows| caller.check(Need::WriteSome(&rows.all_keys())))
    }

    /// Checks that the caller may read or write some key.
    pub(crate) fn check_user(&self) -> Result<()> {
        self.check(|caller, rows| caller.check(Need::UseSome(&rows.all_keys())))
    }

    /// Returns a number that changes whenever a check may have another result.
    pub(crate) fn grants_version(&self) -> u64 {
        let caller = self.caller.as_ref();
        caller.map_or(0, |caller| caller.grants_version())
    }

    fn check(&self, check: impl FnOnce(&dyn Caller, &Rows) -> Result<(), Refusal>) -> Result<()> {
        let Some(caller) = &self.caller else {
            return Ok(());
        };
        check(&**caller, self.store.rows()).map_err(|refusal| denied(&refusal, self.has_token))
    }
}

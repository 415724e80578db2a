//! The reads that a script's thread makes itself, of rows that this node has in memory.
//!
//! Passing a read to the transaction's task and back costs two wake-ups, which take far longer than
//! the read. Nothing here may wait, and the transaction must get every row that its script has seen.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use catena_client::{Client, Value, get_at_once};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::limits::{GROUP_BYTES_MAX, GROUP_OPS_MAX};
use crate::store::Store;
use crate::store::failure::Failure;
use crate::store::load::{FirstRead, Loader};
use crate::transaction::{Needs, ReadTime, Rows};

/// A key, and the result and the time of its read.
type Read = (Bytes, Option<Value>, ReadTime);

/// The rows that the thread has read, and that the transaction does not have yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Unreported(Arc<Mutex<Vec<Read>>>);

impl Unreported {
    /// Adds the rows to those of the transaction, and charges them to the memory budget.
    pub(super) fn move_to(&self, loader: &mut Loader<'_>) -> Result<(), Failure> {
        let rows = std::mem::take(&mut *self.0.lock());
        rows.into_iter()
            .try_for_each(|(key, value, read_time)| loader.insert(key, value, read_time, None))
    }
}

/// A source of rows that never waits.
pub(super) trait ReadAtOnce: std::fmt::Debug {
    /// Returns the rows of `needs`, or `None` if the transaction must read them.
    fn read(&mut self, needs: &Needs) -> Option<Rows>;
}

#[derive(Debug)]
pub(super) struct DirectReader {
    store: Store,
    client: Client,
    runtime: Handle,
    first_read: FirstRead,
    /// The remaining serial numbers and bytes. They bound the memory that is not charged yet.
    serials: Range<u32>,
    bytes_left: usize,
    unreported: Unreported,
}

impl DirectReader {
    /// Returns the reader for one run.
    pub(super) fn new(loader: &mut Loader<'_>, unreported: Unreported) -> Self {
        Self {
            store: loader.executor.store.clone(),
            client: loader.client.clone(),
            runtime: Handle::current(),
            first_read: loader.first_read.clone(),
            serials: loader.rows.reserve_serials(GROUP_OPS_MAX as u32),
            bytes_left: GROUP_BYTES_MAX,
            unreported,
        }
    }
}

impl ReadAtOnce for DirectReader {
    fn read(&mut self, needs: &Needs) -> Option<Rows> {
        if !needs.has_only_rows() || needs.rows.len() > self.serials.len() {
            return None;
        }
        let _runtime = self.runtime.enter();
        let at = self.store.locate(needs.rows.first()?)?;
        let values = get_at_once(&self.client, &Vec::from_iter(&needs.rows))?;
        // The next read of these rows then needs no commit to be a snapshot.
        let in_shard = values
            .iter()
            .flatten()
            .filter(|value| value.shard == at.shard);
        if let Some(newest) = in_shard.map(|value| value.version).max() {
            self.store.note_committed(at, newest);
        }
        let key_bytes = needs.rows.iter().map(Bytes::len);
        let value_bytes = values.iter().flatten().map(|value| value.value.len());
        self.bytes_left = self
            .bytes_left
            .checked_sub(key_bytes.chain(value_bytes).sum())?;

        let (mut rows, mut unreported) = (Rows::default(), self.unreported.0.lock());
        for ((key, value), serial) in needs.rows.iter().zip(values).zip(&mut self.serials) {
            let read_time = if self.first_read.has_seen(&self.client, value.as_ref()) {
                ReadTime::Start
            } else {
                ReadTime::Read(serial)
            };
            let row = value
                .clone()
                .map(|value| self.store.row_of(key, value, None));
            rows.insert(key.clone(), row, read_time);
            unreported.push((key.clone(), value, read_time));
        }
        Some(rows)
    }
}

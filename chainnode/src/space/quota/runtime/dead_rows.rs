//! The collections whose dead rows are being deleted.
//!
//! `DEL` and a trim reply before the sweeper has deleted the rows, which count against a quota until
//! then. No live key may be evicted for space that is about to be free.

use std::sync::Weak;

use bytes::Bytes;
use catena_proto::range::KeyRange;
use parking_lot::Mutex;

/// The keys of those collections. The sweeper holds each for as long as it works on it.
#[derive(Debug, Default)]
pub(crate) struct DeadRows(Mutex<Vec<Weak<Bytes>>>);

impl DeadRows {
    pub(crate) fn add(&self, key: Weak<Bytes>) {
        let mut keys = self.0.lock();
        keys.retain(|key| key.strong_count() > 0);
        keys.push(key);
    }

    pub(crate) fn are_in(&self, range: &KeyRange) -> bool {
        let keys = self.0.lock();
        let mut keys = keys.iter().filter_map(Weak::upgrade);
        keys.any(|key| range.contains(&key))
    }
}

//! The cached values that are too large for the ring. A reader shares them instead of copying.
//!
//! The ring has the rest of such a row, and so decides whether the value is current: a value is
//! inserted and read only under the lock of its row's shard. One whose row has left the ring stays
//! here until it is replaced or evicted.

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

#[derive(Clone)]
struct Size;

impl Weighter<Box<[u8]>, Bytes> for Size {
    fn weight(&self, key: &Box<[u8]>, value: &Bytes) -> u64 {
        (key.len() + value.len()) as u64
    }
}

pub(super) struct LargeValues {
    values: Mutex<Cache<Box<[u8]>, Bytes, Size>>,
    bytes_max: usize,
}

impl LargeValues {
    pub(super) fn new(bytes_max: usize) -> Self {
        let values = Cache::with_weighter(bytes_max as u64, Size);
        Self {
            values: Mutex::new(values),
            bytes_max,
        }
    }

    /// Returns true if `value` would leave room for others.
    pub(super) const fn accepts(&self, value: &[u8]) -> bool {
        value.len() <= self.bytes_max / 2
    }

    #[cold]
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.values.lock().get(key).cloned()
    }

    /// Replaces the value of `key`. `value` must not keep a larger buffer alive.
    pub(super) fn insert(&self, key: &[u8], value: Bytes) {
        self.values.lock().insert(key.into(), value);
    }

    pub(super) fn clear(&self) {
        let _freed_without_the_lock = Vec::from_iter(self.values.lock().drain());
    }

    pub(super) fn bytes(&self) -> u64 {
        self.values.lock().weight()
    }
}

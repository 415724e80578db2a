//! The interface between the load generator and the store under test.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;

/// A handle to a key-value store. Clones share the underlying connections.
pub trait Connection: Clone + Send + 'static {
    /// The error of an operation.
    type Error: Display + Send + 'static;

    /// Writes a key, and returns once the write is acknowledged.
    fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Writes a key that does not exist yet. A store that scans through an index updates it here.
    fn insert(
        &mut self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        self.put(key, value)
    }

    /// Writes a key that expires. By default it stays, as in a store without TTLs.
    fn put_with_ttl(
        &mut self,
        key: Bytes,
        value: Bytes,
        _ttl: Duration,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        self.put(key, value)
    }

    /// Writes a key and increments a counter atomically. By default it only writes the key, as in a
    /// store without batches.
    fn put_and_count(
        &mut self,
        key: Bytes,
        value: Bytes,
        _counter: Bytes,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        self.put(key, value)
    }

    /// Reads a key, and discards the value.
    fn get(&mut self, key: Bytes) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Reads up to `rows` rows starting at `from`, and discards them.
    fn scan(
        &mut self,
        from: Bytes,
        rows: u64,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns true if the failed write may have been applied.
    fn is_unknown(_error: &Self::Error) -> bool {
        false
    }
}

//! The rows of a state transfer's chunk in the form in which tables store them.

use bytes::Bytes;

/// At least one row, in key order. Only the storage engine reads the block.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PackedRows {
    /// The rows as a packed block of `catena_table`.
    pub block: Bytes,
    /// The key of the first row.
    pub first_key: Bytes,
    /// The key of the last row.
    pub last_key: Bytes,
    /// The size of the rows in a table without compression.
    pub plain_bytes: u64,
    /// False once this node has verified that no row has a TTL. It is not sent.
    pub may_expire: bool,
}

//! Items that other crates of the workspace need. They may change in any release.

pub mod alarm_subject;
pub mod audit;
pub mod backoff;
pub mod counter;
pub mod floor;
pub mod keep_together;
pub mod lock_rows;
pub mod markers;
pub mod merge;
pub mod node_quotas;
pub mod packed_rows;
pub mod quota;
pub mod reachability;
pub mod refusal_marks;
pub mod replica_data;
pub mod salvage;
pub mod seams;
pub mod stop;
pub mod transaction;
pub mod turn;
pub mod withdrawal;

/// Passwords, and the users and roles of etcd namespaces.
pub mod accounts {
    pub use crate::access::accounts::{AccountChange, AccountError, Accounts, Password};
    pub use crate::access::etcd::{
        ETCD_NAMESPACE_DEFAULT, ETCD_ROOT, EtcdChange, EtcdUsers, stored_names,
    };

    /// Maximum roles or grants in one change of the access table, which bounds the size of its event.
    pub const CHANGE_ITEMS_MAX: usize = 256;
}

use crate::access::{Grant, Rights};
use crate::limits::{BATCH_OPS_MAX, LARGE_BATCH_OP_BYTES};
use crate::range::KeyRange;

/// Returns true if `key` is at or after `start`, the first key of a range.
///
/// An empty `start` is a dangling pointer. With AVX-512, glibc's `memcmp` takes 90 ns for that
/// instead of 2, because the processor must suppress the fault of a masked load.
#[inline]
#[must_use]
pub fn is_at_or_after(key: &[u8], start: &[u8]) -> bool {
    start.is_empty() || key >= start
}

/// The prefix of the namespaces that the listeners for etcd clients serve.
pub const ETCD_PREFIX: &str = "etcd/";
/// Maximum length of a namespace's name.
pub const ETCD_NAMESPACE_BYTES_MAX: usize = 64;

/// The keep-together pattern that matches each namespace under [`ETCD_PREFIX`].
pub const ETCD_NAMESPACES: &str = "etcd/*/";
/// The metadata of a scan whose client tracks the positions that it has seen. The versions of the
/// rows are not enough for that, because a scan also shows which keys were deleted.
pub const POSITIONS_METADATA: &str = "catena-positions";
/// The header with a random number that all connections of one client share, for fair shares.
pub const CLIENT_HEADER: &str = "catena-client";
/// The key that exists while a restore loads the cluster. The listeners refuse clients meanwhile.
pub const RESTORE_KEY: &str = "resp/internal/restore";
/// A distance between positions that a shard covers only by a raise of its versions. It exceeds any
/// number of writes that were acknowledged and then lost.
pub const VERSION_MARGIN: u64 = 1_000_000_000_000;
/// The `seen` bound that stands for a write without a position, and makes a read linearizable. No log
/// reaches it, and JSON numbers hold it exactly.
pub const SEEN_ALL: u64 = (1 << 53) - 1;
/// Maximum limit of a scan on a pipe, in rows. More small rows would not fit into its response, and
/// make up for the cost of a stream.
pub const SHORT_SCAN_ROWS_MAX: u64 = 1000;
/// Maximum shards whose first keys one request for routes may ask for.
pub const SHARD_STARTS_MAX: usize = 64;

/// Returns the rights with which a node's listeners keep their own rows, follow the changes of Redis
/// keys, and sweep deleted collections.
#[must_use]
pub fn listener_rights() -> Rights {
    let [redis, etcd] = ["resp/", ETCD_PREFIX].map(|prefix| Grant {
        prefix: prefix.into(),
        read: true,
        write: true,
    });
    Rights::of_grants(&[&redis, &etcd])
}

/// Returns true if an etcd namespace may have this name.
#[must_use]
pub fn is_etcd_namespace(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=ETCD_NAMESPACE_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Returns the rows of a namespace's etcd keys, if `row` is one of the two empty rows which show
/// whether deleted keys are among them. A reader of some of those keys may get these (K22).
pub(crate) fn etcd_keys_described_by(row: &[u8]) -> Option<KeyRange> {
    let rest = row.strip_prefix(ETCD_PREFIX.as_bytes())?;
    let name = rest.splitn(2, |byte| *byte == b'/').nth(1)?;
    let namespace = &row[..row.len() - name.len()];
    let keys = || KeyRange::prefix([namespace, b"k/"].concat().into());
    matches!(name, b"k/" | b"deferred").then(keys)
}

/// Returns true if `rights` allow writing some key of `range`.
#[must_use]
pub fn may_write_within(rights: &Rights, range: &KeyRange) -> bool {
    rights.may_write_within(range)
}

/// Returns the bytes that this many operations count toward the size limit of a batch, beside their
/// keys and values.
#[must_use]
pub const fn batch_overhead_bytes(ops: usize) -> usize {
    ops.saturating_sub(BATCH_OPS_MAX) * LARGE_BATCH_OP_BYTES
}

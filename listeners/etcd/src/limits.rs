//! The listener's limits and timeouts, each with its reason.

use std::time::Duration;

/// Maximum length of a key. A row's key has 4,096 bytes, and that of a replaced value also holds the
/// namespace and a revision.
pub(crate) const KEY_BYTES_MAX: usize = 4000;
/// Default for the size of a request, as in etcd. Watch responses are fragmented at this size.
pub const REQUEST_BYTES_DEFAULT: usize = 1536 << 10;
/// The highest limit on the size of a request. A revision holds a value and the one that it replaces.
pub const REQUEST_BYTES_MAX: usize = 3584 << 10;
/// The excess from which etcd refuses a request without reading it, with another error.
pub(crate) const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;
/// Maximum size of a request on a stream, which holds two keys at most.
pub(crate) const STREAM_REQUEST_BYTES_MAX: usize = 32 << 10;
/// Default for the comparisons of a transaction, and the operations in each branch, as in etcd.
pub const TXN_OPS_DEFAULT: usize = 128;
/// Maximum comparisons and operations of a transaction with all nested ones, unless one level may
/// have more. An empty one takes two bytes on the wire and over a hundred in memory.
pub(crate) const TXN_PARTS_MAX: usize = 8192;

/// Maximum keys that one revision changes. Each takes at least one of a batch's 30,000 operations.
pub const REVISION_KEYS_MAX: usize = 20_000;
/// Maximum bytes of one revision, which must fit into a batch of 8 MiB.
pub(crate) const REVISION_BYTES_MAX: usize = 7680 << 10;
/// The factor by which the parts of a large deletion shrink once the reserve of a full disk has
/// refused one. They then fit the smallest reserve.
pub(crate) const SMALL_PARTS_PER_REVISION: usize = 32;
/// Maximum bytes of deleted values that a revision moves itself (K17). Beyond that, reading and
/// logging them would hold back the other writers for longer than a second step takes.
pub(crate) const DELETED_BYTES_INLINE_MAX: usize = 2 << 20;

/// Shortest TTL of a lease in seconds, as in etcd. It outlasts a failover.
pub(crate) const LEASE_TTL_MIN: i64 = 2;
/// Longest TTL of a lease in seconds, as in etcd.
pub(crate) const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Maximum unary calls in flight, which is what one of the SDK's connections carries.
pub(crate) const CALLS_MAX: usize = 8192;
/// Small calls of heavy connections in flight, for each async worker. They take about a millisecond.
pub(crate) const HEAVY_CALLS_MAX: usize = 32;
/// Maximum open streams. One that is not read holds two frames.
pub(crate) const STREAMS_MAX: usize = 10_000;
/// Maximum calls that wait for a lock or a leadership. They count apart from other calls, so that
/// they cannot keep a holder from renewing its lease or unlocking.
pub(crate) const WAITERS_MAX: usize = 10_000;
/// Maximum watches, of which each counts once more for every [`WATCH_KEY_BYTES`] of its keys.
pub(crate) const WATCHES_MAX: usize = 100_000;
pub(crate) const WATCH_KEY_BYTES: usize = 512;

/// Memory for requests that are larger than a frame.
pub(crate) const REQUEST_BUDGET_BYTES: usize = 64 << 20;
/// Memory for values and responses that are larger than a frame. Reads, writes and watches each
/// have as much.
pub(crate) const RESPONSE_BUDGET_BYTES: usize = 128 << 20;
/// The least that remains of each budget on a node with little memory. Half of it holds any request,
/// page or watch response.
pub(crate) const BUDGET_BYTES_MIN: usize = 16 << 20;
/// Maximum size of a watch response that is built in memory. Any single event fits.
pub(crate) const WATCH_RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a response that is built in memory. A range in key order is not.
pub(crate) const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The HTTP/2 window of a call, which is what it buffers while its request waits for memory.
pub const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// The HTTP/2 window of a connection. It exceeds what all waiting requests buffer, so that they
/// cannot block the ones that have their memory.
pub const CONNECTION_WINDOW_BYTES: u32 = REQUEST_BUDGET_BYTES as u32 + (16 << 20);
/// Size of the parts in which a response is passed to its connection, and of the memory that a call
/// may use outside the budgets.
pub(crate) const FRAME_BYTES: usize = 32 << 10;
/// Size of the pages in which a large range is read and sent.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Memory for the values of the latest revisions, which most watches need.
pub(crate) const RECENT_BYTES_MAX: usize = 32 << 20;
/// Entries of the index that are visited under one lock, so that the feed and other tasks can run.
pub(crate) const VISITS_PER_LOCK: usize = 2048;

/// Time limit of a write with all its retries, as in etcd.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(7);
/// Time limit of each wait of a call: for the cluster, for the index or for memory.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for receiving a unary request.
pub(crate) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without a read after which a response loses its memory, if other calls need that.
pub(crate) const UNREAD_TIME_MAX: Duration = Duration::from_secs(2);
/// Silence after which the feed is not current. The SDK replaces a silent member sooner.
pub(crate) const FEED_SILENCE_MAX: Duration = Duration::from_secs(5);
/// Interval of `progress_notify`, which is what kubeadm configures for etcd.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a response that is not read keeps its old values from being purged (K19).
pub(crate) const PIN_TTL: Duration = Duration::from_secs(60);
/// Time limit of each step of taking a pin, after which a read goes on without it.
pub(crate) const PIN_WAIT: Duration = Duration::from_secs(1);
/// Time for which compacted rows stay, so that the reads and watches in flight can finish.
pub(crate) const PURGE_DELAY: Duration = Duration::from_secs(10);

//! Bounds on a node's queues and connections, each with its reason. Limits that two parties must
//! agree on are in [`catena_proto::limits`].

use std::time::Duration;

use catena_proto::limits;

/// Maximum requests in flight on one pipe (the SDK's bidirectional stream); further ones are
/// refused. One frame may carry this many.
pub(crate) const PIPE_IN_FLIGHT_MAX: usize = limits::PIPE_FRAME_REQUESTS_MAX;
/// Bytes of peers' messages that may wait for the driver: twice a shard's limit of uncommitted
/// data. Beyond it, the links are not read.
pub(crate) const INBOX_BYTES_MAX: usize = 2 * limits::PENDING_BYTES_MAX;
/// HTTP/2 streams per connection. This exceeds the limit on calls, so that an excess call is
/// refused with a retry delay instead of waiting for a stream.
pub(crate) const STREAMS_MAX: u32 = 2 * limits::CALLS_PER_CONNECTION_MAX as u32;
/// Maximum connections in the overflow pool, which admits peers and operators once the client limit
/// is reached. A node has some dozens of peers, and refused clients disconnect.
pub(crate) const OVERFLOW_CONNECTIONS_MAX: usize = 512;
/// Maximum connections to the HTTP port. Health probes and scrapers are few, and each request takes
/// milliseconds.
pub(crate) const HTTP_CONNECTIONS_MAX: usize = 256;
/// Bytes queued for one peer: a window of records plus a state transfer chunk. Beyond this the peer
/// is too slow, and its links are reset.
pub(crate) const LINK_QUEUE_BYTES_MAX: usize = 2 * limits::FORWARD_WINDOW_BYTES_MAX;
/// Maximum messages queued for one peer: one for each shard that a node may have.
pub(crate) const LINK_QUEUE_MESSAGES_MAX: usize = limits::SHARDS_MAX;
/// Maximum messages queued for a disconnected peer. These are handshakes that should go out as soon
/// as it connects.
pub(crate) const LINK_QUEUE_UNCONNECTED_MAX: usize = 1_000;
/// Maximum frames queued for a slow master; further reports are dropped.
pub(crate) const MASTER_FRAMES_MAX: usize = 8;
/// Maximum pages of a scan that have been read and not yet sent.
pub(crate) const SCAN_PAGES_MAX: usize = 2;
/// Maximum unsent messages of a watch. With HTTP/2's buffers, this is all the memory that a slow
/// client holds.
pub(crate) const WATCH_MESSAGES_MAX: usize = 2;
/// Corrupt keys tracked at a time. The next scrub pass finds any further ones again.
pub(crate) const CORRUPT_KEYS_MAX: usize = 1_000;

/// The timeout of a request whose client specified none.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// The longest timeout that a client may request; longer ones are capped.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(600);

const _: () = assert!(INBOX_BYTES_MAX > limits::UNARY_BYTES_MAX);
const _: () = assert!(LINK_QUEUE_BYTES_MAX > limits::LINK_FRAME_BYTES_MAX);

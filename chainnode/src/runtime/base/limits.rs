//! What a node lets pile up, each bound with its reason. What two parties must agree on is in
//! [`catena_proto::limits`].

use std::time::Duration;

use catena_proto::limits;

/// Requests of one pipe that may be under way; more are refused early. A pipe's frame may bring as many.
pub(crate) const PIPE_IN_FLIGHT_MAX: usize = limits::PIPE_FRAME_REQUESTS_MAX;
/// Requests that wait for the driver, in bytes: twice what one shard may have uncommitted. Beyond it they are refused
/// early.
pub(crate) const INBOX_BYTES_MAX: usize = 2 * limits::PENDING_BYTES_MAX;
/// Streams that a connection may open: more than calls may be under way, so that one too many hears when to come again
/// and does not wait in silence.
pub(crate) const STREAMS_MAX: u32 = 2 * limits::CALLS_PER_CONNECTION_MAX as u32;
/// Connections in the overflow pool: a node has some dozens of peers, and refused clients leave.
pub(crate) const OVERFLOW_CONNECTIONS_MAX: usize = 512;
/// Connections to the HTTP pages: there are a few probes and scrapers, and each is done in milliseconds.
pub(crate) const HTTP_CONNECTIONS_MAX: usize = 256;
/// Bytes that wait for the stream to a fellow; more means that it does not keep up, and its links begin anew. A window's
/// worth of records, and the page of a scan.
pub(crate) const LINK_QUEUE_BYTES_MAX: usize = 2 * limits::FORWARD_WINDOW_BYTES_MAX;
/// Messages that wait for it: one of each shard that a node may have.
pub(crate) const LINK_QUEUE_MESSAGES_MAX: usize = limits::SHARDS_MAX;
/// Messages that wait while there is no stream: handshakes that are worth sending at once when it is there.
pub(crate) const LINK_QUEUE_UNCONNECTED_MAX: usize = 1_000;
/// Frames that wait for a master that reads slowly; further reports are left out.
pub(crate) const MASTER_FRAMES_MAX: usize = 8;
/// Pages of a scan between reading and sending.
pub(crate) const SCAN_PAGES_MAX: usize = 2;
/// Messages of a watch between making and sending; with what HTTP/2 holds it is all that a slow reader can pile up.
pub(crate) const WATCH_MESSAGES_MAX: usize = 2;
/// Damaged keys that are remembered at a time; more damage than this is found again by the next pass.
pub(crate) const CORRUPT_KEYS_MAX: usize = 1_000;

/// A request without a deadline gets this one.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// A deadline further away than this is cut.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(600);

const _: () = assert!(INBOX_BYTES_MAX > limits::UNARY_BYTES_MAX);
const _: () = assert!(LINK_QUEUE_BYTES_MAX > limits::LINK_FRAME_BYTES_MAX);

//! Client configuration.

use std::time::Duration;

use catena_proto::ids::ClusterId;
use catena_proto::limits;

/// The members of a chain that serve this client's reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFrom {
    /// Reads go to any member. Every member serves linearizable reads (CRAQ), so this spreads the
    /// load.
    ///
    /// The client sends runs of reads to one member to keep frames full. It prefers the member with
    /// the fewest outstanding requests, and temporarily avoids one that is not ready.
    #[default]
    Any,
    /// Reads go to the tail, which never has to wait for a commit. Other members are used when the
    /// tail is unavailable.
    Tail,
}

/// The configuration of a [`Client`](crate::Client).
///
/// ```
/// use std::time::Duration;
///
/// let options = catena_client::Options {
///     timeout: Duration::from_secs(1),
///     ..Default::default()
/// };
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    /// The total time limit of an operation, including retries and backoff. Default: 5 s.
    pub timeout: Duration,
    /// The time limit of [`Client::connect`](crate::Client::connect). Default: 5 s.
    pub connect_timeout: Duration,
    /// Runs writes in sessions, which lets the client retry after a lost response without executing
    /// the write twice. Without sessions, a lost response is
    /// [`Error::Unknown`](crate::Error::Unknown). Default: true.
    pub sessions: bool,
    /// The members that serve reads. Default: [`ReadFrom::Any`].
    pub read_from: ReadFrom,
    /// The number of pipelined connections per node, from 1 to 64. Fewer connections batch better.
    /// Default: 1.
    pub connections_per_node: usize,
    /// The maximum number of queued or sent requests per connection, from 1 to 65,536. Further
    /// requests fail immediately with [`Cause::Overloaded`](crate::Cause::Overloaded).
    /// Default: 4096.
    pub in_flight_max: usize,
    /// The maximum bytes of unsent requests per connection, at least 256 KiB. Default: 32 MiB.
    pub queue_bytes_max: usize,
    /// The cluster that the endpoints must belong to. Default: that of the first endpoint to
    /// respond.
    pub cluster: Option<ClusterId>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(5),
            sessions: true,
            read_from: ReadFrom::Any,
            connections_per_node: 1,
            in_flight_max: 4096,
            queue_bytes_max: 32 << 20,
            cluster: None,
        }
    }
}

impl Options {
    /// Returns options for a short-lived program that writes once, such as a CLI command. They
    /// disable sessions, which saves opening one.
    #[must_use]
    pub fn single_command() -> Self {
        Self {
            sessions: false,
            ..Self::default()
        }
    }

    /// Clamps each numeric option to its valid range.
    pub(crate) fn bounded(mut self) -> Self {
        self.connections_per_node = self.connections_per_node.clamp(1, 64);
        self.in_flight_max = self.in_flight_max.clamp(1, 1 << 16);
        self.queue_bytes_max = self.queue_bytes_max.max(limits::PIPE_FRAME_BYTES_MAX);
        self
    }
}

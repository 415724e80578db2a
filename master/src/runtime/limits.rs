//! A master's connection limits, derived from its limit of open files.
//!
//! Both ports share one pool. A master needs few files of its own and one connection per node, so
//! nearly all descriptors go to the pool, which evicts idle connections when it is full.

use catena_proto::limits::NODES_MAX;

/// The minimum number of file descriptors reserved for the process itself: about 16 for its
/// runtime, listeners and log, one for each other master, and a few while it writes a snapshot.
/// With a higher open-file limit, proportionally more are reserved.
const FILES_RESERVED_MIN: usize = 32;
/// The number of connections that nodes cannot use, so that they stay available to masters,
/// operators and probes.
const CONNECTIONS_RESERVED: usize = 32;
/// The maximum number of connections, regardless of the open-file limit. An idle one costs about 30
/// KiB.
const CONNECTIONS_MAX: usize = 2 * NODES_MAX;

/// Connection limits of a master.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionLimits {
    /// The maximum number of connections on the gRPC and HTTP ports together.
    pub(super) connections: usize,
    /// The maximum number of connections that node subscriptions may use.
    pub(super) nodes: usize,
}

impl ConnectionLimits {
    /// Returns the limits for a process that may open `files` files.
    pub(super) fn for_files(files: usize) -> Self {
        let reserved = FILES_RESERVED_MIN + files / 256;
        let connections = files.saturating_sub(reserved).min(CONNECTIONS_MAX);
        Self {
            connections,
            nodes: connections - CONNECTIONS_RESERVED.min(connections / 2),
        }
    }
}

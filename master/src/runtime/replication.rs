//! The state that the tasks of a master share about the access table. `access` maintains it.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use catena_proto::access::AccessTable;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::leader::node_tables::NodeTables;
use crate::raft::Term;

/// The table in effect, and the nodes' announcements of theirs.
#[derive(Default)]
pub(crate) struct Replication {
    /// The table in effect on this master; always `None` if TLS is off.
    pub(super) table: watch::Sender<Option<Arc<AccessTable>>>,
    /// The encoded size of `table`.
    pub(super) table_bytes: AtomicUsize,
    /// True while this master leads and [`NodeTables::is_settled`] holds.
    pub(super) is_settled: watch::Sender<bool>,
    /// The announcements of the last term in which this master led.
    pub(super) nodes: Mutex<Option<(Term, NodeTables)>>,
    pub(super) nodes_changed: Notify,
}

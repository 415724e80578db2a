//! Two ends of a table exchange, connected by channels.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use catena_proto::access::{AccessTable, AccessVersion};
use catena_proto::wire::AccessFrame;
use catena_security::exchange::{self, Side, TableStore};
use catena_security::{AuthMode, Security, TlsMode};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::Ca;

struct Store {
    security: Security,
    table: watch::Sender<Option<Arc<AccessTable>>>,
    signature: Mutex<Bytes>,
    sent: AtomicUsize,
}

impl Store {
    fn new(ca: &Ca, me: &str) -> Self {
        Self {
            security: ca.process(me, TlsMode::Require, AuthMode::Off),
            table: watch::Sender::default(),
            signature: Mutex::default(),
            sent: AtomicUsize::new(0),
        }
    }

    fn set(&self, generation: u64, number: u64, signer: &Self) {
        let version = AccessVersion { generation, number };
        let table = AccessTable {
            version,
            ..AccessTable::default()
        };
        let signature = signer.security.sign_table(&table).expect("signed");
        drop(self.adopt(Arc::new(table), signature));
    }

    /// Returns the stored version and the number of tables sent.
    fn state(&self) -> String {
        let version = self
            .table
            .borrow()
            .as_ref()
            .map(|table| table.version.to_string());
        format!(
            "{}, sent {}",
            version.unwrap_or_default(),
            self.sent.load(Ordering::Relaxed)
        )
    }
}

impl TableStore for Store {
    fn stored(&self) -> watch::Receiver<Option<Arc<AccessTable>>> {
        self.table.subscribe()
    }

    fn security(&self) -> &Security {
        &self.security
    }

    fn signature(&self, _: &AccessTable) -> Option<Bytes> {
        Some(self.signature.lock().clone())
    }

    fn adopt(&self, table: Arc<AccessTable>, signature: Bytes) -> BoxFuture<'_, ()> {
        *self.signature.lock() = signature;
        self.table.send_replace(Some(table));
        Box::pin(async {})
    }

    fn wait_to_send(&self) -> BoxFuture<'_, ()> {
        self.sent.fetch_add(1, Ordering::Relaxed);
        Box::pin(async {})
    }
}

async fn end(
    store: &Store,
    side: Side,
    mut from: mpsc::Receiver<AccessFrame>,
    to: mpsc::Sender<AccessFrame>,
) {
    let inbound = futures::stream::poll_fn(move |context| from.poll_recv(context));
    exchange::run(store, side, inbound.map(Ok).boxed(), to)
        .await
        .expect("valid frames");
}

/// Returns a function that runs the exchange until it is idle, and returns both states.
fn connect<'a>(leader: &'a Store, node: &'a Store) -> impl FnMut() -> [String; 2] + 'a {
    let ((to_leader, from_node), (to_node, from_leader)) = (mpsc::channel(1), mpsc::channel(1));
    let mut both = Box::pin(futures::future::join(
        end(leader, Side::LeaderToNode, from_node, to_node),
        end(node, Side::NodeToLeader, from_leader, to_leader),
    ));
    move || {
        (0..20).for_each(|_| assert!((&mut both).now_or_never().is_none()));
        [leader.state(), node.state()]
    }
}

#[test]
fn the_greater_signed_version_wins_in_either_direction_and_is_sent_once() {
    let ca = Ca::new();
    let (leader, node) = (Store::new(&ca, "master/1"), Store::new(&ca, "node/1"));
    let mut settle = connect(&leader, &node);
    assert_eq!(settle(), [", sent 0", ", sent 0"]);
    leader.set(1, 5, &leader);
    assert_eq!(settle(), ["1.5, sent 1", "1.5, sent 0"]);
    node.set(1, 9, &leader);
    assert_eq!(settle(), ["1.9, sent 1", "1.9, sent 1"]);
    node.set(1, 12, &node);
    assert_eq!(settle(), ["1.9, sent 1", "1.12, sent 2"]);
    // A change by restored masters wins over more changes of the generation before.
    leader.set(2, 10, &leader);
    assert_eq!(settle(), ["2.10, sent 2", "2.10, sent 2"]);
}

#[test]
fn a_node_takes_the_leaders_signature_without_the_table() {
    let ca = Ca::new();
    let [former, leader, node] = ["master/1", "master/2", "node/1"].map(|me| Store::new(&ca, me));
    node.set(1, 5, &former);
    leader.set(1, 5, &leader);
    assert_eq!(connect(&leader, &node)(), ["1.5, sent 0", "1.5, sent 0"]);
    assert_eq!(*node.signature.lock(), *leader.signature.lock());
}

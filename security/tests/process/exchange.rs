//! Two ends of a table exchange, connected by channels.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use catena_proto::access::{AccessTable, AccessVersion};
use catena_proto::wire::AccessFrame;
use catena_security::exchange::{self, TableStore};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, watch};

#[derive(Default)]
struct Store {
    table: watch::Sender<Option<Arc<AccessTable>>>,
    sent: AtomicUsize,
}

impl Store {
    fn set(&self, generation: u64, number: u64) {
        let version = AccessVersion { generation, number };
        let table = AccessTable {
            version,
            ..AccessTable::default()
        };
        self.table.send_replace(Some(Arc::new(table)));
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

    fn adopt(&self, table: AccessTable) -> BoxFuture<'_, ()> {
        self.table.send_replace(Some(Arc::new(table)));
        Box::pin(async {})
    }

    fn wait_to_send(&self) -> BoxFuture<'_, ()> {
        self.sent.fetch_add(1, Ordering::Relaxed);
        Box::pin(async {})
    }
}

async fn end(store: &Store, mut from: mpsc::Receiver<AccessFrame>, to: mpsc::Sender<AccessFrame>) {
    let inbound = futures::stream::poll_fn(move |context| from.poll_recv(context));
    exchange::run(store, inbound.map(Ok).boxed(), to)
        .await
        .expect("valid frames");
}

#[test]
fn the_greater_version_wins_in_either_direction_and_is_sent_once() {
    let (a, b) = (Store::default(), Store::default());
    let ((to_a, from_b), (to_b, from_a)) = (mpsc::channel(1), mpsc::channel(1));
    let mut both = Box::pin(futures::future::join(
        end(&a, from_b, to_b),
        end(&b, from_a, to_a),
    ));
    let mut settle = || {
        (0..20).for_each(|_| assert!((&mut both).now_or_never().is_none()));
        [a.state(), b.state()]
    };
    assert_eq!(settle(), [", sent 0", ", sent 0"]);
    a.set(1, 5);
    assert_eq!(settle(), ["1.5, sent 1", "1.5, sent 0"]);
    b.set(1, 9);
    assert_eq!(settle(), ["1.9, sent 1", "1.9, sent 1"]);
    // A change by restored masters wins over more changes of the generation before.
    b.set(1, 12);
    a.set(2, 10);
    assert!(settle().iter().all(|state| state.starts_with("2.10")));
}

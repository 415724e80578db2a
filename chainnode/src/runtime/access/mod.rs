//! The node's copy of the access table, which lets it authenticate users with every master dead.
//!
//! A new table takes effect at once, whatever the state of the disk. Its version is announced only
//! when it is durable, because operators take that as proof that a restart revives no revoked user.

mod file;
pub(crate) mod sync;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::AccessTable;
use catena_proto::ids::ClusterId;
use catena_security::exchange::TableStore;
use catena_security::{Security, TlsMode};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::file::{SignedTable, TableFile};
use crate::runtime::base::reasons::LoggedReasons;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::storage::Storage;
use crate::runtime::storage::data_dir::DataDir;

/// Interval between attempts to write the table.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// The table in effect, which `security` holds, and the table on disk.
pub(crate) struct AccessStore {
    pub(crate) security: Security,
    file: TableFile,
    /// The table in effect, with its newest signature.
    newest: Mutex<Option<SignedTable>>,
    /// The contents of the file. `stored` publishes their table.
    written: Mutex<Option<SignedTable>>,
    stored: watch::Sender<Option<Arc<AccessTable>>>,
    adopted: Notify,
}

impl AccessStore {
    /// Puts the stored table into effect, unless TLS is off. Blocks.
    pub(crate) fn load(security: Security, data_dir: &DataDir, cluster: ClusterId) -> Self {
        let file = TableFile::new(data_dir.root(), cluster);
        let has_tls = security.tls() != TlsMode::Off;
        let stored = has_tls
            .then(|| file.read_table())
            .transpose()
            .unwrap_or_else(|why| {
                tracing::error!(
                    file = %file.path().display(),
                    why = why.to_string(),
                    "cannot use the stored access table; this node knows no users or revoked \
                     certificates until a master or a peer sends the table"
                );
                None
            });
        let written = stored.flatten();
        let stored = written.as_ref().map(|stored| Arc::clone(&stored.table));
        if let Some(table) = &stored {
            tracing::info!(version = %table.version, "loaded the access table");
            security.set_table(Arc::clone(table));
        }
        Self {
            security,
            file,
            newest: Mutex::new(written.clone()),
            written: Mutex::new(written),
            stored: watch::Sender::new(stored),
            adopted: Notify::new(),
        }
    }

    /// Writes the newest table whenever it changes, until the node stops. This is the file's only
    /// writer.
    pub(crate) async fn persist(self: Arc<Self>, storage: Arc<Storage>, lifecycle: Arc<Lifecycle>) {
        let mut logged = LoggedReasons::default();
        loop {
            tokio::select! {
                // A table that arrived just before the stop is still written.
                biased;
                () = self.adopted.notified() => {}
                () = lifecycle.closed() => return,
            }
            while let Err(why) = self.write_newest(&storage).await {
                let why = why.to_string();
                if logged.is_new(&why) {
                    tracing::error!(
                        why,
                        "cannot store the access table; it is in effect, but a restart would lose \
                         it; retrying"
                    );
                }
                lifecycle.sleep(RETRY_EVERY).await;
                if lifecycle.is_stopping() {
                    return;
                }
            }
            logged.clear();
        }
    }

    async fn write_newest(&self, storage: &Arc<Storage>) -> std::io::Result<()> {
        let newest = self.newest.lock().clone();
        let Some(table) = newest.filter(|latest| self.written.lock().as_ref() != Some(latest))
        else {
            return Ok(());
        };
        let (file, storage) = (self.file.clone(), Arc::clone(storage));
        let writing = tokio::task::spawn_blocking(move || {
            let reserve = storage.data_dir.reserve();
            reserve
                .lend_to_file(|| file.write_table(&table))
                .map(|()| table)
        });
        let written = writing.await.map_err(std::io::Error::other)??;
        let table = Arc::clone(&written.table);
        *self.written.lock() = Some(written);
        self.stored.send_replace(Some(table));
        Ok(())
    }
}

impl TableStore for AccessStore {
    fn stored(&self) -> watch::Receiver<Option<Arc<AccessTable>>> {
        self.stored.subscribe()
    }

    fn security(&self) -> &Security {
        &self.security
    }

    fn signature(&self, table: &AccessTable) -> Option<Bytes> {
        let written = self.written.lock().clone()?;
        (written.table.version == table.version).then_some(written.signature)
    }

    fn adopt(&self, table: Arc<AccessTable>, signature: Bytes) -> BoxFuture<'_, ()> {
        let mut newest = self.newest.lock();
        let is_newer = self.security.set_table(Arc::clone(&table));
        if is_newer {
            tracing::info!(version = %table.version, "access table accepted");
        }
        // The same `Arc` is the stored table with a new signature.
        if is_newer
            || newest
                .as_ref()
                .is_some_and(|latest| Arc::ptr_eq(&latest.table, &table))
        {
            *newest = Some(SignedTable { table, signature });
            self.adopted.notify_one();
        }
        Box::pin(async {})
    }
}

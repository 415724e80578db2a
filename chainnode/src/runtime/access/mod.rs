//! The node's copy of the access table, which lets it authenticate users with every master dead.
//!
//! A new table takes effect at once, whatever the state of the disk. Its version is announced only
//! when it is durable, because operators take that as proof that a restart revives no revoked user.

mod file;
pub(crate) mod sync;

use std::sync::Arc;
use std::time::Duration;

use catena_proto::access::AccessTable;
use catena_proto::ids::ClusterId;
use catena_security::exchange::TableStore;
use catena_security::{Security, TlsMode};
use futures::future::BoxFuture;
use tokio::sync::{Notify, watch};

use self::file::TableFile;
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
                    why,
                    "cannot use the stored access table; this node knows no users or revoked \
                     certificates until a master or a peer sends the table"
                );
                None
            });
        let stored = stored.flatten().map(Arc::new);
        if let Some(table) = &stored {
            tracing::info!(version = %table.version, "loaded the access table");
            security.set_table(Arc::clone(table));
        }
        Self {
            security,
            file,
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

    async fn write_newest(&self, storage: &Arc<Storage>) -> Result<(), String> {
        let stored = self.stored.borrow().as_ref().map(|table| table.version);
        let Some(table) = self.security.table().filter(|it| Some(it.version) > stored) else {
            return Ok(());
        };
        let (file, storage) = (self.file.clone(), Arc::clone(storage));
        let writing = tokio::task::spawn_blocking(move || {
            let reserve = storage.data_dir.reserve();
            reserve
                .lend_to_file(|| file.write_table(&table))
                .map(|()| table)
        });
        let written = writing.await.map_err(|panicked| panicked.to_string())?;
        let table = written.map_err(|why| why.to_string())?;
        self.stored.send_replace(Some(table));
        Ok(())
    }
}

impl TableStore for AccessStore {
    fn stored(&self) -> watch::Receiver<Option<Arc<AccessTable>>> {
        self.stored.subscribe()
    }

    fn adopt(&self, table: AccessTable) -> BoxFuture<'_, ()> {
        let version = table.version;
        if self.security.set_table(Arc::new(table)) {
            tracing::info!(%version, "access table accepted");
            self.adopted.notify_one();
        }
        Box::pin(async {})
    }
}

//! Replication of the access table over one `AccessSync.Exchange` stream.
//!
//! Both ends run the same code, between a node and the leader as between two nodes. The greater
//! version wins in either direction, which is how restored masters recover the revocations that
//! their backup lacks. An idle stream carries nothing. The table needs no signature, because it
//! travels only between processes that have authenticated each other.

use std::sync::Arc;

use catena_proto::access::{AccessTable, AccessVersion, TABLE_BYTES_MAX};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire::AccessFrame;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::{mpsc, watch};
use tonic::Status;

/// The gRPC message limit of the stream. Revoked keys may take the table to twice its usual limit.
pub const FRAME_BYTES_MAX: usize = 3 * TABLE_BYTES_MAX;

/// One end's copy of the table.
pub trait TableStore: Send + Sync {
    /// Returns the table that this end has stored durably. Its version is what the other end sees.
    fn stored(&self) -> watch::Receiver<Option<Arc<AccessTable>>>;

    /// Takes a table that was newer than the stored one when it arrived.
    fn adopt(&self, table: AccessTable) -> BoxFuture<'_, ()>;

    /// Receives each version that the other end announces.
    fn on_announcement(&self, _held: Option<AccessVersion>) {}

    /// Waits until a table may be sent. The leader limits its rate here.
    fn wait_to_send(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Runs one end of a stream until either direction closes.
///
/// # Errors
/// The stream failed, or the other end sent an invalid table.
pub async fn run(
    store: &dyn TableStore,
    mut inbound: BoxStream<'_, Result<AccessFrame, Status>>,
    outbound: mpsc::Sender<AccessFrame>,
) -> Result<(), Status> {
    // `None` until the other end's first frame.
    let theirs = watch::Sender::new(None::<Option<AccessVersion>>);
    let receiving = async {
        let stored = store.stored();
        while let Some(frame) = inbound.next().await.transpose()? {
            let held = frame.held.map(AccessVersion::from);
            store.on_announcement(held);
            theirs.send_replace(Some(held));
            let table = frame.table.map(AccessTable::try_from).transpose();
            let table =
                table.map_err(|why| Refusal::new(Reason::Invalid, why.to_string()).to_status())?;
            let ours = stored.borrow().as_ref().map(|table| table.version);
            if let Some(table) = table.filter(|table| Some(table.version) > ours) {
                store.adopt(table).await;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = receiving => ended,
        _ = send(store, theirs.subscribe(), &outbound) => Ok(()),
        () = outbound.closed() => Ok(()),
    }
}

/// Announces each new version, and sends each version at most once if the other end lacks it.
async fn send(
    store: &dyn TableStore,
    mut theirs: watch::Receiver<Option<Option<AccessVersion>>>,
    outbound: &mpsc::Sender<AccessFrame>,
) -> Option<()> {
    let mut stored = store.stored();
    let (mut announced, mut sent) = (None, None);
    loop {
        let table = stored.borrow_and_update().clone();
        let held = table.as_ref().map(|table| table.version);
        let is_wanted = theirs
            .borrow_and_update()
            .is_some_and(|theirs| held > theirs.max(sent));
        if is_wanted {
            store.wait_to_send().await;
            // A table that was replaced during the wait is not worth sending.
            let newest = stored.borrow_and_update().clone()?;
            (announced, sent) = (Some(Some(newest.version)), Some(newest.version));
            let (held, table) = (Some(newest.version.into()), Some(newest.as_ref().into()));
            outbound.send(AccessFrame { held, table }).await.ok()?;
        } else if announced.replace(held) != Some(held) {
            let (held, table) = (held.map(Into::into), None);
            outbound.send(AccessFrame { held, table }).await.ok()?;
        }
        tokio::select! {
            changed = stored.changed() => changed.ok()?,
            changed = theirs.changed() => changed.ok()?,
        }
    }
}

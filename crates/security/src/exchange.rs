//! Replication of the access table over one `AccessSync.Exchange` stream.
//!
//! Both ends run the same code, between a node and the leader as between two nodes. The greater
//! version wins in either direction, which is how restored masters recover the revocations that
//! their backup lacks. An idle stream carries nothing.
//!
//! A table counts only with a master's signature, which nodes store and pass on. The leader sends
//! its own to every node, so that the stored ones stay valid through a rotation of the CA.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::access::{AccessTable, AccessVersion, TABLE_BYTES_MAX};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire::AccessFrame;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::{mpsc, watch};
use tonic::Status;

use crate::Security;

/// The gRPC message limit of the stream. Revoked keys may take the table to twice its usual limit.
pub const FRAME_BYTES_MAX: usize = 3 * TABLE_BYTES_MAX;

/// One end's copy of the table.
pub trait TableStore: Send + Sync {
    /// Returns the table that this end has stored durably. Its version is what the other end sees.
    fn stored(&self) -> watch::Receiver<Option<Arc<AccessTable>>>;

    /// Returns the security state that verifies the other end's tables.
    fn security(&self) -> &Security;

    /// Returns the signature of a stored table, or `None` if that table has been replaced.
    fn signature(&self, table: &AccessTable) -> Option<Bytes>;

    /// Takes a verified table that was at least as new as the stored one when it arrived.
    fn adopt(&self, table: Arc<AccessTable>, signature: Bytes) -> BoxFuture<'_, ()>;

    /// Receives each version that the other end announces.
    fn on_announcement(&self, _held: Option<AccessVersion>) {}

    /// Waits until a table may be sent. The leader limits its rate here.
    fn wait_to_send(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The two processes of a stream, as one of them sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// This end is the leader.
    LeaderToNode,
    /// The other end is the leader.
    NodeToLeader,
    /// Both ends are nodes.
    NodeToNode,
}

/// This end's knowledge of the other end's access table.
#[derive(Clone, Copy)]
enum PeerTable {
    /// The other end has sent no frame yet.
    Unknown,
    /// The version in its last frame, if it has a table.
    Announced(Option<AccessVersion>),
}

/// Runs one end of a stream until either direction closes.
///
/// # Errors
/// The stream failed, or the other end sent a malformed table.
pub async fn run(
    store: &dyn TableStore,
    side: Side,
    mut inbound: BoxStream<'_, Result<AccessFrame, Status>>,
    outbound: mpsc::Sender<AccessFrame>,
) -> Result<(), Status> {
    let theirs = watch::Sender::new(PeerTable::Unknown);
    let receiving = async {
        while let Some(frame) = inbound.next().await.transpose()? {
            let held = frame.held.map(AccessVersion::from);
            store.on_announcement(held);
            theirs.send_replace(PeerTable::Announced(held));
            receive(store, side, frame).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = receiving => ended,
        _ = send(store, side, theirs.subscribe(), &outbound) => Ok(()),
        () = outbound.closed() => Ok(()),
    }
}

/// Adopts a frame's newer table, or the leader's signature on the stored one.
async fn receive(store: &dyn TableStore, side: Side, frame: AccessFrame) -> Result<(), Status> {
    let (ours, signature) = (store.stored().borrow().clone(), frame.signature);
    let table = match frame.table.map(AccessTable::try_from) {
        Some(Err(why)) => return Err(Refusal::new(Reason::Invalid, why.to_string()).to_status()),
        Some(Ok(table)) => {
            let is_newer = ours.is_none_or(|ours| table.version > ours.version);
            is_newer.then(|| Arc::new(table))
        }
        None if side == Side::NodeToLeader && !signature.is_empty() => ours.filter(|ours| {
            frame.held == Some(ours.version.into())
                && store.signature(ours).as_ref() != Some(&signature)
        }),
        None => None,
    };
    let Some(table) = table else { return Ok(()) };
    match store.security().verify_table(&table, &signature) {
        Ok(()) => store.adopt(table, signature).await,
        Err(why) => {
            // The leader must not wait for a table that it will never adopt.
            store.on_announcement(None);
            if store.security().metrics().may_log() {
                let version = table.version;
                tracing::warn!(%version, why, "ignoring an invalid signature on an access table");
            }
        }
    }
    Ok(())
}

/// Announces each new version, and sends each version at most once if the other end lacks it.
async fn send(
    store: &dyn TableStore,
    side: Side,
    mut theirs: watch::Receiver<PeerTable>,
    outbound: &mpsc::Sender<AccessFrame>,
) -> Option<()> {
    let (mut stored, mut certificates) = (store.stored(), store.security().changes());
    let (mut announced, mut sent) = (None, None);
    loop {
        let known = *theirs.borrow_and_update();
        let mut table = stored.borrow_and_update().clone();
        let version = |table: &Option<Arc<AccessTable>>| table.as_ref().map(|table| table.version);
        let is_wanted = match known {
            PeerTable::Unknown => false,
            PeerTable::Announced(known) => version(&table) > known.max(sent),
        };
        if is_wanted {
            store.wait_to_send().await;
            // A table that was replaced during the wait is not worth sending.
            table = stored.borrow_and_update().clone();
        }
        let held = version(&table);
        let signed = table.filter(|_| is_wanted || side == Side::LeaderToNode);
        let signature = signed.as_ref().and_then(|table| store.signature(table));
        let table = signed.filter(|_| is_wanted && signature.is_some());
        let announcement = (
            held,
            signature.clone().filter(|_| side == Side::LeaderToNode),
        );
        if announced.replace(announcement.clone()) != Some(announcement) || table.is_some() {
            sent = sent.max(version(&table));
            let frame = AccessFrame {
                held: held.map(Into::into),
                table: table.as_deref().map(Into::into),
                signature: signature.unwrap_or_default(),
            };
            outbound.send(frame).await.ok()?;
        }
        tokio::select! {
            changed = stored.changed() => changed.ok()?,
            changed = theirs.changed() => changed.ok()?,
            changed = certificates.changed() => changed.ok()?,
        }
    }
}

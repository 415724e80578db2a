//! The node's quotas, as the listener reads and changes them for `maxmemory`, and its evictions.

use std::sync::Arc;

use bytes::Bytes;
use catena_chainnode::runtime::RunningNode;
use catena_chainnode::{QuotaChanger, RelayError};
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::node_quotas::{NodeQuotas, PrefixStatus};
use catena_proto::quota::QuotaChange;
use catena_resp::{DatabaseQuotas, Denied, Server, on_evicted};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// Passes the keys that the node evicts on to its listener, until the node is gone.
pub(super) async fn report_evictions(server: Server, mut evictions: Receiver<Bytes>) {
    loop {
        let mut rows = match evictions.recv().await {
            Ok(row) => vec![row],
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        rows.extend(std::iter::from_fn(|| evictions.try_recv().ok()).take(BATCH_OPS_MAX - 1));
        on_evicted(&server, rows).await;
    }
}

#[derive(Debug)]
pub(super) struct LocalQuotas {
    view: Arc<dyn NodeQuotas>,
    changer: QuotaChanger,
}

impl LocalQuotas {
    pub(super) fn of(node: &RunningNode) -> Self {
        Self {
            view: node.quotas(),
            changer: QuotaChanger::new(node.relay()),
        }
    }
}

impl DatabaseQuotas for LocalQuotas {
    fn status(&self, prefix: &[u8]) -> Option<PrefixStatus> {
        self.view.prefix(prefix)
    }

    fn change(&self, change: QuotaChange, actor: String) -> BoxFuture<'_, Result<(), Denied>> {
        Box::pin(self.changer.change(change, actor).map_err(|error| {
            Denied(match error {
                RelayError::Refused(_) => format!("ERR CONFIG SET failed - {error}"),
                RelayError::NoLeader | RelayError::Busy => {
                    format!(
                        "UNAVAILABLE CONFIG SET changed nothing, and may be sent again: {error}"
                    )
                }
                RelayError::Unconfirmed => {
                    format!(
                        "UNKNOWN CONFIG SET may or may not take effect, so send it again: {error}"
                    )
                }
            })
        }))
    }
}

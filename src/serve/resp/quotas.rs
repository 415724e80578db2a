//! The node's quotas, as the listener reads and changes them for `maxmemory`.

use std::sync::Arc;

use catena_chainnode::internal::{QuotaChangeError, QuotaChanger};
use catena_chainnode::runtime::RunningNode;
use catena_proto::internal::node_quotas::{NodeQuotas, PrefixStatus};
use catena_proto::internal::quota::QuotaChange;
use catena_resp::Denied;
use catena_resp::internal::DatabaseQuotas;
use futures::TryFutureExt;
use futures::future::BoxFuture;

#[derive(Debug)]
pub(super) struct LocalQuotas {
    view: Arc<dyn NodeQuotas>,
    changer: Arc<QuotaChanger>,
}

impl LocalQuotas {
    pub(super) fn of(node: &RunningNode) -> Self {
        Self {
            view: node.quotas(),
            changer: node.quota_changer(),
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
                QuotaChangeError::Refused(_) => format!("ERR CONFIG SET failed - {error}"),
                QuotaChangeError::NoLeader | QuotaChangeError::Busy => {
                    format!(
                        "UNAVAILABLE CONFIG SET changed nothing, and may be sent again: {error}"
                    )
                }
                QuotaChangeError::Unconfirmed => {
                    format!(
                        "UNKNOWN CONFIG SET may or may not take effect, so send it again: {error}"
                    )
                }
            })
        }))
    }
}

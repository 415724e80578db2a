//! The interface through which a listener reaches the quotas of its node.

use std::fmt::Debug;

use catena_proto::node_quotas::PrefixStatus;
use catena_proto::quota::QuotaChange;
use futures::future::BoxFuture;

use crate::Denied;

/// The quotas behind `maxmemory`.
pub trait DatabaseQuotas: Debug + Send + Sync {
    /// Returns the quota of exactly this prefix, as the node knows it.
    fn status(&self, prefix: &[u8]) -> Option<PrefixStatus>;

    /// Makes a change for the admin `actor`, and resolves once [`Self::status`] shows it.
    fn change(&self, change: QuotaChange, actor: String) -> BoxFuture<'_, Result<(), Denied>>;
}

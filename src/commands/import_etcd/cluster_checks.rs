//! The checks of the cluster that an import makes before it changes anything.

use std::collections::BTreeSet;

use catena_client::admin::ClusterView;
use catena_etcd::internal::import::Size;
use catena_proto::level::Level;
use catena_proto::wire::NodeStatusResponse;

use super::NAME;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{format_bytes, printable};

fn statuses(view: &ClusterView) -> impl Iterator<Item = &NodeStatusResponse> {
    view.nodes.values().flat_map(|node| &node.status)
}

/// Checks that all nodes know imports, and that one has a listener for `namespace`. Otherwise the
/// clients would find another namespace, which is open and empty.
pub(super) fn check_ready(view: &ClusterView, namespace: &str) -> Result<(), Failure> {
    if Level::new(view.config.level) < Level::RELEASE_0_6 {
        let why = "an import needs catena 0.6 on every node and master";
        let help = "finish the upgrade, as docs/operations/upgrades.md describes";
        return Err(Failure::new(Exit::Failed, "refused", NAME, why, help));
    }
    let served = statuses(view).map(|status| status.etcd_namespace.as_str());
    let served = BTreeSet::from_iter(served.filter(|name| !name.is_empty()));
    if served.contains(namespace) {
        return Ok(());
    }
    let why = format!("no node serves the namespace `{namespace}` to etcd clients");
    let mut help = "set `etcd_listen` and `etcd_namespace` in the nodes' configs".to_owned();
    if !served.is_empty() {
        let names = Vec::from_iter(served).join(" or ");
        help = format!("pass --namespace {names}, or {help}");
    }
    Err(Failure::new(Exit::NotFound, "not_found", NAME, why, help))
}

/// Returns the limit of the index on the node with the least memory. Any node may get a listener.
pub(super) fn index_bytes_max(view: &ClusterView) -> u64 {
    let budgets =
        statuses(view).filter_map(|status| Some(status.usage.as_ref()?.memory_budget_bytes));
    budgets.filter(|bytes| *bytes > 0).min().unwrap_or(u64::MAX)
}

/// Checks that keys of this size fit into each quota on the namespace with this `prefix`.
pub(super) fn check_quotas(view: &ClusterView, prefix: &[u8], size: Size) -> Result<(), Failure> {
    let quotas = view.config.quotas.iter().flat_map(|table| &table.prefixes);
    let mut quotas = quotas.filter(|quota| prefix.starts_with(&quota.prefix));
    let Some(quota) = quotas.find(|quota| quota.bytes.is_some_and(|max| max < size.bytes)) else {
        return Ok(());
    };
    let (bytes, prefix) = (format_bytes(size.bytes), printable(&quota.prefix));
    let why = format!("etcd's keys and values have {bytes}, more than the quota of {prefix}");
    let help = "raise it with `catena quota set`, or copy fewer keys with --prefix";
    Err(Failure::new(Exit::Failed, "too_large", NAME, why, help))
}

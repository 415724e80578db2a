//! The checks of the cluster that an import makes before it changes anything.

use std::collections::BTreeSet;

use catena_client::admin::ClusterView;
use catena_etcd::REQUEST_BYTES_DEFAULT;
use catena_proto::level::Level;
use catena_proto::limits::{VERSION_FLOOR_MAX, VERSION_MARGIN};
use catena_proto::wire::NodeStatusResponse;
use catena_security::AuthMode;
use futures::{StreamExt, stream};

use super::NAME;
use crate::cli::Global;
use crate::cli::cluster::REQUESTS_IN_FLIGHT_MAX;
use crate::cli::exit::{Exit, Failure};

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

/// Returns the largest request that every listener of `namespace` accepts.
pub(super) fn request_bytes_max(view: &ClusterView, namespace: &str) -> usize {
    let listeners = statuses(view).filter(|status| status.etcd_namespace == namespace);
    let least = listeners.map(|status| status.etcd_request_bytes_max).min();
    let least = least.and_then(|bytes| usize::try_from(bytes).ok());
    least.unwrap_or(0).max(REQUEST_BYTES_DEFAULT)
}

/// Checks that versions can continue above etcd's `revision`.
pub(super) fn check_revision(revision: i64) -> Result<(), Failure> {
    let revision_max = VERSION_FLOOR_MAX - VERSION_MARGIN;
    if revision.cast_unsigned() <= revision_max {
        return Ok(());
    }
    let why =
        format!("etcd is at revision {revision}; Catena can continue from {revision_max} at most");
    let help = "copy the keys without their revisions, with `etcdctl make-mirror`";
    Err(Failure::new(Exit::Failed, "too_large", NAME, why, help))
}

/// Checks that every node that responds refuses callers without credentials.
pub(super) async fn check_closed(view: &ClusterView, global: &Global) -> Result<(), Failure> {
    let connector = &global.connector()?;
    let nodes = view.nodes.iter().filter(|(_, node)| node.status.is_ok());
    let asked = nodes.map(|(id, node)| async move {
        (
            id,
            connector
                .security_status_at(&node.info.addr, global.timeout)
                .await,
        )
    });
    let mut replies = stream::iter(asked).buffered(REQUESTS_IN_FLIGHT_MAX);
    while let Some((id, status)) = replies.next().await {
        let auth = status.map_err(|error| Failure::read(NAME, &error))?.auth;
        if auth != AuthMode::Enforce.name() {
            let why = format!(
                "etcd demands credentials, and node {id} has `auth = \"{auth}\"`, so anyone could \
                 read and change the copy"
            );
            let help = "secure the cluster as docs/operations/security.md describes, or pass \
                        --allow-open, with --users none if the cluster has no TLS";
            return Err(Failure::new(Exit::Failed, "refused", NAME, why, help));
        }
    }
    Ok(())
}

//! The node's side of the control plane: the subscription to the masters, reports and alarms.
//! Serving never depends on these modules.

pub(crate) mod alarms;
mod leader_access;
mod leader_audit;
pub(crate) mod leader_quotas;
pub(crate) mod leader_relay;
mod leader_search;
mod load_report;
mod master_reach;
pub(crate) mod masters;
pub(crate) mod report;
pub(crate) mod subscription;
pub(crate) mod thread;
mod throttle;

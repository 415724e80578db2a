//! The status of a new cluster that has no chains yet, and so serves nothing.

use catena_client::admin::ClusterStatus;
use catena_proto::report::BOOTSTRAP_INCOMPLETE;

/// Returns what the cluster waits for. The list is empty if it has chains.
pub(super) fn waiting_for(status: &ClusterStatus) -> Vec<&str> {
    if !status.chains.is_empty() {
        return Vec::new();
    }
    let alarms = status.alarms.iter();
    let alarms = alarms.filter(|alarm| alarm.name == BOOTSTRAP_INCOMPLETE);
    let reported: Vec<&str> = alarms.map(|alarm| alarm.detail.as_str()).collect();
    if !reported.is_empty() {
        return reported;
    }
    let responding = status.masters.iter().filter(|master| master.role.is_some());
    vec![match responding.count() {
        0 => "no master responds, and no node has a config with chains: start all the masters",
        up if up < status.masters.len() => "not all masters respond: start the others",
        _ => "the masters have not created the chains yet: if this lasts, check their logs",
    }]
}

/// Returns the lines at the top of the output.
pub(super) fn headline(status: &ClusterStatus, waiting_for: &[&str]) -> String {
    let lines = waiting_for.iter().map(|line| format!("\nwaiting: {line}"));
    format!(
        "cluster {}   bootstrap is incomplete: there are no chains, so reads and writes fail{}",
        status.cluster,
        lines.collect::<String>()
    )
}

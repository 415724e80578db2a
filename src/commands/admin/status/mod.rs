//! `catena status`: prints the health of the whole cluster. Other commands reuse its tables.

#[cfg(test)]
mod tests;

use std::time::Duration;

use catena_client::admin::{
    BackupSummary, ChainState, ChainSummary, ClusterStatus, ControlPlaneState, LearnerSummary,
    MasterSummary, NodeSummary, StandbySummary, StopSummary, StopVerdict,
};
use catena_proto::standby::ClusterMode;
use catena_proto::wire;
use serde::Serialize;

use super::progress::format_estimate;
use super::scaling::ScalingLine;
use super::timestamp::rfc3339;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_bytes, printable};
use crate::cli::{Global, cluster};

/// Arguments of `catena status`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Queries every node and master. One responding endpoint is enough.

Control plane states (reads and writes continue in all three):
  healthy      there is a leader, and it reaches every master
  degraded     there is a leader, but a master is down or partitioned
  unreachable  no leader with a majority responds; there is no failover

Until a new cluster has chains it serves nothing, and the output says what it waits for.

Chain members are shown as NODE@COMMIT_SEQ, head first; `!` marks a member that is not in sync.
COPIES counts the members that are in sync and running, and FLOOR those that a write needs.
MAY STOP takes no permit; WHY gives the reason for a no.

Examples:
  catena status
  catena status --output json | jq '.chains[] | select(.state != \"healthy\")'")]
pub(crate) struct Args {}

/// The JSON output of `catena status`.
#[derive(Debug, Serialize)]
struct StatusLine<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    /// The output of `catena scaling status`; absent without a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    scaling: Option<ScalingLine<'a>>,
}

/// Runs `catena status`.
pub(crate) async fn run(_args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let status = cluster::poll(global).await?.status();
    if output.is_json() {
        return output.json(&StatusLine {
            status: &status,
            scaling: status.scaling.as_ref().map(Into::into),
        });
    }
    if status.waiting_for.is_empty() {
        output.line(headline(&status).as_bytes())?;
        if let Some(warning) = control_plane_warning(&status) {
            output.line(warning.as_bytes())?;
        }
        output.line(backup_line(&status.backup).as_bytes())?;
        if let Some(standby) = &status.standby {
            output.line(standby_line(standby).as_bytes())?;
        }
        for warning in &status.floor.warnings {
            output.line(warning.as_bytes())?;
        }
    } else {
        output.line(bootstrap_headline(&status).as_bytes())?;
    }
    for name in &status.paused_controllers {
        let line = format!(
            "controller {name} is paused; resume it with `catena controller resume {name}`"
        );
        output.line(line.as_bytes())?;
    }
    if !status.masters.is_empty() {
        output.line(b"")?;
        print_masters(&status.masters, output)?;
    }
    if !status.nodes.is_empty() {
        output.line(b"")?;
        print_nodes(&status.nodes, output)?;
    }
    if !status.chains.is_empty() {
        output.line(b"")?;
        print_chains(&status.chains, output)?;
    }
    let alarms = status.alarms.iter();
    for alarm in alarms.filter(|alarm| !status.waiting_for.contains(&alarm.detail)) {
        let since = alarm.since_ms.and_then(rfc3339);
        let since = since.map_or_else(String::new, |at| format!(" since {at}"));
        let line = format!("\nalarm {}{since}: {}", alarm.name, alarm.detail);
        output.line(line.as_bytes())?;
    }
    if let Some(status) = &status.scaling {
        super::scaling::print_advice(status, output)?;
    }
    Ok(())
}

/// Formats a number, or `-` if it is unknown.
pub(crate) fn number_or_dash(number: Option<u64>) -> String {
    number.map_or_else(|| "-".into(), |number| number.to_string())
}

/// Returns the one-line summary at the top of the output.
fn headline(status: &ClusterStatus) -> String {
    let up = status
        .nodes
        .iter()
        .filter(|node| node.state == "up")
        .count();
    let chains = status.chains.iter();
    let healthy = chains
        .filter(|chain| chain.state == ChainState::Healthy)
        .count();
    let responding = || status.masters.iter().filter(|master| master.role.is_some());
    let in_quorum = responding()
        .filter(|master| master.reason.is_empty())
        .count();
    let masters = match (status.masters.len(), responding().count()) {
        (0, _) => "no masters".into(),
        (all, up) if in_quorum < up => format!("the leader reaches {in_quorum} of {all} masters"),
        (all, up) => format!("{up} of {all} masters respond"),
    };
    format!(
        "cluster {}   config version {}   control plane: {} ({masters})   nodes {up}/{} up   chains {healthy}/{} healthy",
        status.cluster,
        status.config_version,
        status.control_plane,
        status.nodes.len(),
        status.chains.len(),
    )
}

/// Returns the lines at the top for a new cluster that has no chains yet, and so serves nothing.
fn bootstrap_headline(status: &ClusterStatus) -> String {
    format!(
        "cluster {}   bootstrap is incomplete: there are no chains, so reads and writes fail\n\
         waiting: {}",
        status.cluster,
        status.waiting_for.join("\nwaiting: ")
    )
}

/// Returns the consequences of an unhealthy control plane, or `None` if it is healthy.
fn control_plane_warning(status: &ClusterStatus) -> Option<&'static str> {
    Some(match status.control_plane {
        ControlPlaneState::Healthy => return None,
        ControlPlaneState::Degraded => {
            "a master is down or partitioned: changes still work, with less fault tolerance"
        }
        _ if status.masters.is_empty() => {
            "this cluster has no masters: reads and writes continue, but a failed node is not replaced"
        }
        _ => {
            "the control plane is unreachable: healthy chains keep serving, but there is no failover \
             until a majority of the masters is back, and under-replicated chains are not detected; \
             the masters' alarms, such as QUOTA_FULL, are unknown"
        }
    })
}

/// Returns the line with the age of the backup, or the reason why it has none.
fn backup_line(backup: &BackupSummary) -> String {
    let mut line = format!("backup: {}", backup.state);
    if let Some((until, age)) = backup.restorable_until_ms.and_then(rfc3339).zip(backup.age) {
        line += &format!(", restorable up to {until}, age {:.1} s", age.as_secs_f64());
    }
    if !backup.reason.is_empty() {
        line += &format!(" ({})", backup.reason);
    }
    line
}

fn standby_line(standby: &StandbySummary) -> String {
    let primary = standby.primary_id.as_deref().unwrap_or("-");
    let lag = standby
        .lag_ms
        .map(|ms| Duration::from_millis(ms).as_secs_f64());
    let state = match (standby.mode, &standby.cut, lag) {
        (ClusterMode::ReadOnly, ..) if standby.is_fenced => {
            "fenced by a promotion; refuses writes".into()
        }
        (ClusterMode::ReadOnly, ..) => "handed over; refuses writes".into(),
        (ClusterMode::Open, cut, _) => format!(
            "promoted with the state of cluster {primary} at {}",
            cut.as_deref().unwrap_or("-")
        ),
        (ClusterMode::Standby, Some(cut), Some(lag)) => {
            format!("follows cluster {primary}, cut {cut}, lag {lag:.1} s")
        }
        (ClusterMode::Standby, None, Some(lag)) => format!(
            "loading a full copy of cluster {primary} for {lag:.0} s; cannot be promoted yet"
        ),
        (ClusterMode::Standby, _, None) => {
            format!("follows cluster {primary}; no node reports its lag")
        }
    };
    match &*standby.reason {
        "" => format!("standby: {state}"),
        why => format!("standby: {state} ({why})"),
    }
}

fn stop_cell(stop: Option<&StopSummary>) -> String {
    match stop {
        None => "-".into(),
        Some(stop) if stop.permit_left.is_some() => format!("{} (permit)", stop.verdict),
        Some(stop) => stop.verdict.to_string(),
    }
}

/// Returns the reason for a process's state, and the reason why it may not stop now. That for
/// `never` is left out, because every row of a small cluster would always have it.
fn why_cell(reason: &str, stop: Option<&StopSummary>) -> String {
    match stop.filter(|stop| stop.verdict == StopVerdict::No) {
        None => reason.into(),
        Some(stop) if reason.is_empty() => format!("may not stop: {}", stop.reason),
        Some(stop) => format!("{reason}; may not stop: {}", stop.reason),
    }
}

/// Prints a table with one row per master.
pub(crate) fn print_masters(masters: &[MasterSummary], output: &mut Output) -> Result<(), Failure> {
    let rows = masters.iter().map(|master| {
        vec![
            master.id.to_string(),
            master.addr.clone(),
            master.role.as_deref().unwrap_or("down").into(),
            number_or_dash(master.term),
            number_or_dash(master.applied),
            stop_cell(master.stop.as_ref()),
            why_cell(&master.reason, master.stop.as_ref()),
        ]
    });
    let headers = [
        "master", "address", "role", "term", "applied", "may stop", "why",
    ];
    output.table(&headers, rows.collect())
}

/// Prints a table with one row per node.
pub(crate) fn print_nodes(nodes: &[NodeSummary], output: &mut Output) -> Result<(), Failure> {
    let rows = nodes.iter().map(node_row);
    let headers = [
        "node",
        "address",
        "state",
        "health",
        "may stop",
        "sent",
        "acked",
        "effective",
        "source",
        "why",
    ];
    output.table(&headers, rows.collect())
}

/// Returns the cells of a node's row.
fn node_row(node: &NodeSummary) -> Vec<String> {
    vec![
        node.id.to_string(),
        node.addr.clone(),
        node.state.clone(),
        node.health.as_deref().unwrap_or("-").into(),
        stop_cell(node.stop.as_ref()),
        number_or_dash(node.sent_version),
        number_or_dash(node.acked_version),
        number_or_dash(node.effective_version),
        node.config_source.as_deref().unwrap_or("-").into(),
        why_cell(&node.reason, node.stop.as_ref()),
    ]
}

/// Prints a table with one row per chain.
pub(crate) fn print_chains(chains: &[ChainSummary], output: &mut Output) -> Result<(), Failure> {
    let headers = [
        "shard",
        "keys",
        "size",
        "writes/s",
        "reads/s",
        "epoch",
        "state",
        "copies",
        "floor",
        "members, head first",
        "learners",
        "why",
    ];
    // Splits number the shards out of key order.
    let mut by_key: Vec<&ChainSummary> = chains.iter().collect();
    by_key.sort_by_key(|chain| &chain.start);
    output.table(&headers, by_key.into_iter().map(chain_row).collect())
}

/// Returns the cells of a chain's row. `!` marks a member that is not in sync.
fn chain_row(chain: &ChainSummary) -> Vec<String> {
    let members = chain.members.iter().map(|member| {
        let mark = if member.is_in_sync() { "" } else { "!" };
        let replica = member.replica.as_ref();
        let commit = number_or_dash(replica.map(|replica| replica.commit_seq));
        let rate = replica.and_then(|replica| replica.catching_up);
        let rate = rate.map_or_else(String::new, |progress| {
            let all_bytes = progress.all_bytes.unwrap_or(0);
            match progress.bytes.saturating_mul(100).checked_div(all_bytes) {
                Some(percent) => format!(" ({percent} %, {})", format_rate(progress)),
                None => format!(" ({})", format_rate(progress)),
            }
        });
        format!("{}{mark}@{commit}{rate}", member.node)
    });
    let learners = chain.learners.iter().map(format_learner);
    let end = chain.end.as_deref().map_or_else(|| "end".into(), printable);
    let usage = chain.usage;
    vec![
        chain.shard.to_string(),
        format!("[{}, {end})", printable(&chain.start)),
        usage.map_or_else(|| "-".into(), |usage| format_bytes(usage.bytes)),
        number_or_dash(usage.map(|usage| usage.writes_per_s)),
        number_or_dash(usage.map(|usage| usage.reads_per_s)),
        chain.epoch.to_string(),
        chain.state.to_string(),
        match chain.replicas_wanted {
            Some(wanted) => format!("{}/{wanted}", chain.copies),
            None => chain.copies.to_string(),
        },
        chain.min_copies.to_string(),
        members.collect::<Vec<_>>().join(" > "),
        learners.collect::<Vec<_>>().join(" "),
        chain.reason.clone(),
    ]
}

fn format_learner(learner: &LearnerSummary) -> String {
    let percent = learner
        .progress
        .map(|fraction| format!("{} %", (fraction * 100.0).floor()));
    let rate = learner.catching_up.map(format_rate);
    let details: Vec<String> = percent.into_iter().chain(rate).collect();
    if details.is_empty() {
        learner.node.to_string()
    } else {
        format!("{} ({})", learner.node, details.join(", "))
    }
}

/// Formats the transfer rate and the remaining time of a replica that is catching up.
fn format_rate(progress: wire::CatchingUp) -> String {
    let rate = format!("{}/s", format_bytes(progress.bytes_per_s));
    match progress.left_ms.map(Duration::from_millis) {
        Some(left) => format!("{rate}, {} left", format_estimate(left.as_secs_f64())),
        None => rate,
    }
}

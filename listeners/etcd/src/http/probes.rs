//! The probes `/health`, `/livez` and `/readyz`, with the checks of etcd 3.6.

use crate::server::Server;
use crate::space;

/// The checks of `/readyz`. `/livez` has only the first.
const CHECKS: [&str; 4] = [
    "serializable_read",
    "linearizable_read",
    "data_corruption",
    "non_learner",
];

fn has_option(query: &str, option: &str) -> bool {
    query.split('&').any(|given| given == option)
}

/// Returns the verdict and the text of a probe or of one of its checks, if `path` names one.
pub(super) async fn probe(server: &Server, path: &str, query: &str) -> Option<(bool, String)> {
    let path = path.strip_prefix('/')?;
    let (probe, only) = path.split_once('/').unwrap_or((path, ""));
    let checks = match probe {
        "livez" => &CHECKS[..1],
        "readyz" => &CHECKS,
        _ => return None,
    };
    if !only.is_empty() && !checks.contains(&only) {
        return None;
    }
    let (mut is_ok, mut lines) = (true, String::new());
    for check in checks
        .iter()
        .filter(|check| only.is_empty() || **check == only)
    {
        if has_option(query, &format!("exclude={check}")) {
            continue;
        }
        let passes = match *check {
            // A restart would not help a listener that is loading or importing its namespace.
            _ if probe == "livez" => true,
            "serializable_read" => can_read(server, true).await,
            "linearizable_read" => can_read(server, false).await,
            // Nodes repair corrupt rows by themselves, and no listener is a learner.
            _ => true,
        };
        is_ok &= passes;
        lines += &if passes {
            format!("[+]{check} ok\n")
        } else {
            format!("[-]{check} failed: unavailable\n")
        };
    }
    let is_verbose = query
        .split('&')
        .any(|given| given.split('=').next() == Some("verbose"));
    Some(match (is_ok, is_verbose) {
        (true, true) => (true, lines + "ok\n"),
        (true, false) => (true, "ok\n".into()),
        (false, true) => (false, lines),
        (false, false) => (false, "unavailable\n".into()),
    })
}

/// Returns the reason for which `/health` fails. As in etcd, alarms count only there, so that a
/// readiness probe does not keep clients from compacting.
pub(super) async fn health_problem(server: &Server, query: &str) -> Option<&'static str> {
    let Some(store) = server.serving() else {
        return Some(
            "the namespace is being loaded or imported, or is refused: see the node's log",
        );
    };
    if !has_option(query, "exclude=NOSPACE") && space::is_exceeded(&store).await {
        return Some("ALARM NOSPACE");
    }
    let is_local = has_option(query, "serializable=true");
    (!can_read(server, is_local).await).then_some("RAFT NO LEADER")
}

pub(super) async fn can_read(server: &Server, is_local: bool) -> bool {
    let Some(store) = server.serving() else {
        return false;
    };
    is_local || (store.is_fed() && store.current_revision().await.is_ok())
}

//! The `catena serve` command lines of a local cluster's processes.

use catena_chainnode::runtime::{MEMORY_BUDGET_BYTES_MIN, default_memory_budget};
use catena_proto::access::Identity;
use catena_proto::ids::{MasterId, NodeId};

use super::layout::{ClusterFile, Layout, NodeEntry};
use super::process::Process;
use super::store;
use crate::cert_dir::{ca_files, identity_files};
use crate::cli::exit::Failure;

/// Returns an unstarted process for each master, then for each node.
///
/// No command line refers to a file inside a data directory, so a process whose directory was wiped
/// still starts and reports the problem. The nodes share `memory_budget` equally, but each gets at
/// least the minimum.
pub(crate) fn processes(
    layout: &Layout,
    cluster: &ClusterFile,
    memory_budget: Option<u64>,
) -> Result<Vec<Process>, Failure> {
    let all_bytes = memory_budget.unwrap_or_else(default_memory_budget);
    let node_bytes = all_bytes / cluster.nodes.len().max(1) as u64;
    let node_budget = format!("{}MiB", node_bytes.max(MEMORY_BUDGET_BYTES_MIN) >> 20);
    let program = program()?;
    let masters = cluster.masters.iter().map(|master| {
        let mut cmd = master_command(&program, layout, cluster, master);
        let identity = Identity::Master(MasterId::new(master.id));
        cmd.extend(security_flags(layout, cluster, &identity));
        let name = format!("master {}", master.id);
        Process::new(name, cmd, layout.master_log(master.id))
    });
    let nodes = cluster.nodes.iter().map(|node| {
        let mut cmd = node_command(&program, layout, cluster, node);
        let identity = Identity::Node(NodeId::new(node.id));
        cmd.extend(security_flags(layout, cluster, &identity));
        cmd.extend(["--memory-budget".to_owned(), node_budget.clone()]);
        let name = format!("node {}", node.id);
        Process::new(name, cmd, layout.node_log(node.id))
    });
    Ok(masters.chain(nodes).collect())
}

/// Updates the command lines with which running processes will be restarted.
pub(crate) fn update_command_lines(
    layout: &Layout,
    cluster: &ClusterFile,
    memory_budget: Option<u64>,
    running: &mut [Process],
) -> Result<(), Failure> {
    for (running, updated) in running
        .iter_mut()
        .zip(processes(layout, cluster, memory_budget)?)
    {
        running.cmd = updated.cmd;
    }
    Ok(())
}

/// Appends arguments to the command line of every node.
pub(super) fn add_to_nodes(cluster: &ClusterFile, args: &[String], processes: &mut [Process]) {
    for node in processes.iter_mut().skip(cluster.masters.len()) {
        node.cmd.extend_from_slice(args);
    }
}

/// Returns the path of this executable.
pub(crate) fn program() -> Result<String, Failure> {
    let program = std::env::current_exe().map_err(|why| {
        Failure::local(
            "locating the catena executable",
            why,
            "start it by its absolute path",
        )
    })?;
    Ok(program.display().to_string())
}

fn master_command(
    program: &str,
    layout: &Layout,
    cluster: &ClusterFile,
    master: &NodeEntry,
) -> Vec<String> {
    let mut cmd = vec![program.to_owned(), "serve".into(), "master".into()];
    let mut flag = |flag: &str, value: String| cmd.extend([flag.to_owned(), value]);
    flag("--cluster-id", cluster.cluster_id.to_string());
    flag("--master-id", master.id.to_string());
    flag("--dir", layout.master_dir(master.id).display().to_string());
    flag("--listen", master.addr.to_string());
    flag("--http", master.http.to_string());
    flag("--masters", addresses(&cluster.masters));
    flag("--snapshot-store", store::url(layout));
    let Some(new) = &cluster.to_bootstrap else {
        return cmd;
    };
    flag("--replicas", new.replicas.to_string());
    if new.nodes > 0 {
        flag("--nodes", new.nodes.to_string());
    }
    if !new.split_keys.is_empty() {
        flag("--split-keys", new.split_keys.join(","));
    }
    if new.settings {
        flag("--settings", layout.settings_file().display().to_string());
    }
    cmd.push("--bootstrap".into());
    cmd
}

fn node_command(
    program: &str,
    layout: &Layout,
    cluster: &ClusterFile,
    node: &NodeEntry,
) -> Vec<String> {
    let mut cmd = vec![program.to_owned(), "serve".into(), "node".into()];
    let mut flag = |flag: &str, value: String| cmd.extend([flag.to_owned(), value]);
    flag("--cluster-id", cluster.cluster_id.to_string());
    flag("--node-id", node.id.to_string());
    flag("--dir", layout.node_dir(node.id).display().to_string());
    flag("--listen", node.addr.to_string());
    flag("--advertise", node.addr.to_string());
    flag("--http", node.http.to_string());
    if let Some(resp) = node.resp {
        flag("--resp-listen", resp.to_string());
    }
    if let Some(etcd) = node.etcd {
        flag("--etcd-listen", etcd.to_string());
    }
    if !cluster.masters.is_empty() {
        flag("--masters", addresses(&cluster.masters));
    }
    flag("--snapshot-store", store::url(layout));
    flag("--engine", cluster.engine.clone());
    if !node.zone.is_empty() {
        flag("--zone", node.zone.clone());
    }
    // Tools for earlier releases run copies of this command, and change only the ports that they know.
    cmd.extend(node.resp.map(|_| "--resp-optional".to_owned()));
    cmd.extend(node.etcd.map(|_| "--etcd-optional".to_owned()));
    cmd
}

fn security_flags(layout: &Layout, cluster: &ClusterFile, identity: &Identity) -> Vec<String> {
    if !cluster.secure {
        return Vec::new();
    }
    let dir = layout.certs_dir();
    let (own, ca) = (identity_files(&dir, identity), ca_files(&dir).cert);
    let files = [
        ("--tls-cert", own.cert),
        ("--tls-key", own.key),
        ("--tls-ca", ca),
    ];
    let files = files.map(|(flag, path)| [flag.to_owned(), path.display().to_string()]);
    let modes = ["--tls", "require", "--auth", "enforce"].map(String::from);
    modes
        .into_iter()
        .chain(files.into_iter().flatten())
        .collect()
}

fn addresses(of: &[NodeEntry]) -> String {
    let words: Vec<String> = of.iter().map(|entry| entry.addr.to_string()).collect();
    words.join(",")
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use catena_proto::ids::ClusterId;

    use super::super::layout::BootstrapEntry;
    use super::*;

    #[test]
    fn only_masters_bootstrap_and_only_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::open(Some(dir.path())).expect("opened");
        let entry = |id: u64, port: u16| NodeEntry {
            id,
            addr: SocketAddr::from(([127, 0, 0, 1], port)),
            http: SocketAddr::from(([127, 0, 0, 1], port + 1)),
            resp: None,
            etcd: None,
            zone: String::new(),
        };
        let mut cluster = ClusterFile {
            cluster_id: ClusterId::new(7),
            engine: "memory".into(),
            masters: vec![entry(1, 10), entry(2, 20)],
            nodes: vec![entry(1, 30), entry(2, 40)],
            secure: false,
            to_bootstrap: Some(BootstrapEntry {
                replicas: 1,
                nodes: 1,
                split_keys: vec!["b".into(), "m".into()],
                settings: false,
            }),
        };
        let mut all = processes(&layout, &cluster, Some(1 << 30)).expect("named");
        let bootstraps = |process: &Process| process.cmd.iter().any(|word| word == "--bootstrap");
        assert_eq!(
            all.iter().map(bootstraps).collect::<Vec<_>>(),
            [true, true, false, false]
        );
        assert!(
            all[3]
                .cmd
                .ends_with(&["--memory-budget".into(), "512MiB".into()])
        );
        assert!(all[0].cmd.contains(&"b,m".to_owned()), "{:?}", all[0].cmd);
        let masters = "127.0.0.1:10,127.0.0.1:20".to_owned();
        assert!(all.iter().all(|process| process.cmd.contains(&masters)));

        cluster.to_bootstrap = None;
        update_command_lines(&layout, &cluster, Some(1 << 30), &mut all).expect("updated");
        assert!(!all.iter().any(bootstraps));
    }
}

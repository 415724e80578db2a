//! Processes as the pods of a stateful set with Kubernetes' defaults: all have the same arguments,
//! their ordinals start at 0, and each starts only once the previous one is ready.

use std::net::SocketAddr;

use catena_testkit::{ports, wait_until};
use tempfile::TempDir;

use crate::harness::daemon::Daemon;
use crate::harness::{Finished, catena, finish, run};

const CLUSTER_ID: &str = "0000000000000000000000000000002a";

/// A gRPC and an HTTP address for each of three pods.
type Addresses = [[SocketAddr; 2]; 3];

struct Pods {
    dir: TempDir,
    masters: Addresses,
    nodes: Addresses,
}

impl Pods {
    fn new() -> Self {
        let addresses = || [(); 3].map(|()| [ports::free(), ports::free()]);
        let pods = Self {
            dir: tempfile::tempdir().expect("a directory"),
            masters: addresses(),
            nodes: addresses(),
        };
        let ca = format!("ca --cluster-id {CLUSTER_ID}");
        let host = pods.masters[0][0].ip();
        let servers = ["master", "node"].map(|role| format!("{role} 1 2 3 --host {host}"));
        for line in [&ca, &servers[0], &servers[1]] {
            let mut cert = catena();
            cert.current_dir(&pods.dir).arg("cert");
            finish(cert.args(line.split(' ')), b"").ended(0);
        }
        pods
    }

    fn addresses(&self, role: &str, ordinal: usize) -> [String; 2] {
        let all = if role == "master" {
            self.masters
        } else {
            self.nodes
        };
        all[ordinal].map(|addr| addr.to_string())
    }

    fn start(&self, role: &str, ordinal: usize) -> Daemon {
        let name = format!("db-7-{role}-{ordinal}");
        let [listen, http] = self.addresses(role, ordinal);
        let masters = self.masters.map(|[addr, _]| addr.to_string()).join(",");
        let mut serve = catena();
        serve.current_dir(&self.dir).env("CATENA_POD_NAME", &name);
        serve.args([
            "serve",
            role,
            "--cluster-id",
            CLUSTER_ID,
            "--masters",
            &masters,
        ]);
        serve.args(["--tls", "require", "--tls-dir", "certs"]);
        serve.args((role == "master").then_some("--bootstrap"));
        // Real pods have the same path and ports, in their own namespaces.
        serve.args(["--dir", &name, "--listen", &listen, "--http", &http]);
        Daemon::start(&mut serve, self.dir.path().join(format!("{name}.log")))
    }

    fn probe(&self, role: &str, ordinal: usize) -> Finished {
        run(&["health", &self.addresses(role, ordinal)[1]])
    }

    fn start_in_order(&self, role: &str) -> Vec<Daemon> {
        let mut started = Vec::new();
        for ordinal in 0..3 {
            started.push(self.start(role, ordinal));
            wait_until(&format!("the {role}s up to {ordinal} are ready"), || {
                (0..=ordinal).all(|pod| self.probe(role, pod).status == 0)
            });
        }
        started
    }

    fn cli(&self, args: &[&str]) -> Finished {
        let mut cli = catena();
        cli.current_dir(&self.dir).args(args);
        cli.args(["--ca-file", "certs/ca.pem", "--endpoints"]);
        finish(cli.arg(self.nodes[0][0].to_string()), b"")
    }
}

#[test]
#[ignore = "slow"]
fn pods_that_start_in_order_form_a_cluster_and_return_after_an_outage() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let pods = Pods::new();
    let running = [pods.start_in_order("master"), pods.start_in_order("node")];
    wait_until("a put succeeds", || {
        pods.cli(&["put", "k", "v"]).status == 0
    });
    let nodes = pods.cli(&["node", "list", "--output", "json"]).lines();
    let ids: Vec<_> = nodes.iter().map(|node| node["id"].as_u64()).collect();
    assert_eq!(ids, [Some(1), Some(2), Some(3)]);

    drop(running);
    let _running = [pods.start_in_order("master"), pods.start_in_order("node")];
    wait_until("the key is read", || {
        pods.cli(&["get", "k"]).text().trim() == "v"
    });
}

#[test]
#[ignore = "slow"]
fn a_pod_without_a_quorum_is_ready_only_while_later_pods_are_missing() {
    let pods = Pods::new();
    let wait_not_ready = |ordinal| {
        wait_until(&format!("master {ordinal} has no leader"), || {
            pods.probe("master", ordinal).stderr.contains("no leader")
        });
    };
    let _first = pods.start("master", 0);
    wait_until("the first master is ready", || {
        pods.probe("master", 0).status == 0
    });
    // A new cluster needs the second master too, so neither gets a leader.
    let _last = pods.start("master", 2);
    wait_not_ready(0);
    wait_not_ready(2);
}

#[test]
fn a_pod_name_needs_an_ordinal() {
    let refused = run(&["serve", "node", "--pod-name", "catena-7f9c-x2x"]).ended(2);
    assert!(refused.stderr.contains("ends in an ordinal"), "{refused:?}");
}

//! Reloading certificates under load, and the alarms about them.

use std::time::Duration;

use catena_client::Client;
use catena_proto::snapshot;
use catena_security::issue::Validity;
use catena_testkit::wait_until;
use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::harness::signal;
use crate::security::cluster::{CLUSTER, MASTER, NODES, SecureCluster, YEAR, new_ca};

const EXPIRY: &str = "certificate_expiry_timestamp_seconds{file=\"tls_cert\"}";

fn wait_alarm(cluster: &SecureCluster, name: &str, is_open: bool) {
    wait_until(&format!("the alarm {name} is open: {is_open}"), || {
        let status = cluster.status();
        !status.is_null() && status.to_string().contains(name) == is_open
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_rotation_of_all_certificates_and_the_ca_fails_no_request() {
    let mut cluster = SecureCluster::start();
    let token = cluster.add_user("alice", "--read-write a/");
    let client = Client::builder([cluster.addr(NODES[0])])
        .ca_file(cluster.path("ca.pem"))
        .token(&token);
    let client = client.connect().await.expect("connected");
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let load = tokio::spawn(async move {
        let mut count = 0;
        while !*stopped.borrow() {
            count += 1;
            assert_eq!(
                client
                    .increment("a/n", 1)
                    .await
                    .map(|counter| counter.value),
                Ok(count)
            );
        }
        (client, count)
    });

    let processes = [MASTER, NODES[0], NODES[1], NODES[2]];
    // The test's own scrapes need a CA that the process already trusts.
    let wait_reloads = |cluster: &SecureCluster, count| {
        for process in processes {
            signal(cluster.pid(process), Signal::HUP);
            wait_until("the files are reloaded", || {
                cluster.metric(process, "tls_reloads_total") == Some(count)
            });
        }
    };
    let (ca, files) = new_ca(CLUSTER);
    let replaced = cluster.write("replaced.pem", &cluster.read("node/1.pem"));
    cluster.write("ca.pem", &(cluster.read("ca.pem") + &files.cert_pem));
    wait_reloads(&cluster, 1);
    cluster.ca = ca;
    for holder in processes.into_iter().chain(["admin/root"]) {
        cluster.install(holder, &cluster.issue(holder));
    }
    wait_reloads(&cluster, 2);
    let status = cluster
        .as_admin(&["security", "status", "--output", "json"])
        .lines();
    let issuers: Vec<_> = status
        .iter()
        .map(|line| line["certificates"][0]["issuer"].as_str())
        .collect();
    assert_eq!(issuers, [Some(files.info.subject.as_str()); 4]);
    // The node's links still use its former key.
    let refused = cluster.as_admin(&["cert", "revoke", &replaced]).ended(1);
    assert!(refused.stderr.contains("restart"), "{refused:?}");
    let signer = CertificateDer::from_pem_file(cluster.path("master/1.pem")).expect("readable");
    wait_until("the master has signed the snapshot again", || {
        let stored = std::fs::read(cluster.newest_snapshot()).unwrap_or_default();
        let (signature, _) = snapshot::split_signature(&stored.into());
        signature.is_some_and(|signature| signature.certificates[0] == *signer)
    });
    cluster.write("ca.pem", &files.cert_pem);
    wait_reloads(&cluster, 3);
    stop.send_replace(true);
    let (client, count) = load.await.expect("no request failed");

    // New connections use only the new CA, and a node without data accepts the stored snapshot.
    processes
        .into_iter()
        .for_each(|process| cluster.kill(process));
    NODES.into_iter().for_each(|node| cluster.spawn(node));
    cluster.wait_serving();
    assert_eq!(
        client
            .increment("a/n", 1)
            .await
            .map(|counter| counter.value),
        Ok(count + 1)
    );
    cluster.kill(NODES[2]);
    std::fs::remove_dir_all(cluster.path(NODES[2])).expect("removed");
    cluster.spawn(NODES[2]);
    wait_until("the empty node has a config and the users", || {
        let has = |metric| cluster.metric(NODES[2], metric) > Some(0);
        has("_config_version") && has("access_table_version")
    });
}

#[test]
fn expiry_and_unusable_files_raise_alarms_and_keep_the_cluster_serving() {
    let cluster = SecureCluster::start();
    for process in [NODES[1], MASTER] {
        let before = cluster.metric(process, EXPIRY).expect("the metric");
        let soon = Validity {
            from: std::time::UNIX_EPOCH,
            ..Validity::from_now(Duration::from_secs(86_400))
        };
        cluster.install(process, &cluster.issue_by(&cluster.ca, process, soon));
        wait_alarm(&cluster, "CERT_EXPIRING", true);
        let after = cluster.metric(process, EXPIRY).expect("the metric");
        assert_eq!((before - after + 43_200) / 86_400, 364);

        cluster.write(&format!("{process}.pem"), "not a certificate");
        wait_alarm(&cluster, "CERT_RELOAD_FAILED", true);
        assert_eq!(cluster.metric(process, EXPIRY), Some(after));

        cluster.install(
            process,
            &cluster.issue_by(&cluster.ca, process, Validity::from_now(YEAR)),
        );
        wait_alarm(&cluster, "CERT_", false);
    }
    cluster.admin("put a/1 x");
}

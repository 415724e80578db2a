//! `catena dev --secure`, used with nothing but the lines that it prints.

use std::path::Path;
use std::time::{Duration, SystemTime};

use catena_security::KeyPairFiles;
use catena_security::issue::{Authority, Validity};
use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::cluster::daemon::permissions::mode;
use crate::harness::{self, Cluster, catena, signal};

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn a_secured_cluster_serves_its_admin_and_its_user_until_they_are_revoked() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, certs) = (text(scratch.path()), scratch.path().join("certs"));
    let mut dev = catena();
    dev.env("CATENA_CA_FILE", "/missing").env("CATENA_TLS", "x");
    dev.env("CATENA_TOKEN", "of another cluster");
    let mut cluster = Cluster::start_with_program(dev, &["--secure", "--nodes", "1", "--dir", dir]);
    let token = std::fs::read_to_string(certs.join("app.token")).expect("a token");
    assert_eq!(mode(&certs.join("app.token")), 0o600);
    let printed = cluster.dev_output();
    assert!(printed.contains("unset CATENA_CA_FILE CATENA_TOKEN"));
    assert!(!printed.contains(token.trim()));
    cluster.run_as_printed(true, &["put", "k", "v"]).ended(0);
    cluster.run_as_printed(true, &["user", "list"]).ended(7);
    cluster.run_as_printed(false, &["user", "list"]).ended(0);
    assert_ne!(cluster.run(&["get", "k"]).status, 0);

    signal(cluster.pid(1), Signal::HUP);
    cluster.wait_logged(1, "SIGHUP reloads");

    harness::run(&["cert", "admin", "bob", "--dir", text(&certs)]).ended(0);
    let (cert, key) = (certs.join("admin-bob.pem"), certs.join("admin-bob.key"));
    let bob = ["--cert-file", text(&cert), "--key-file", text(&key)];
    let as_bob =
        |cluster: &Cluster, args: &[&str]| cluster.run_as_printed(false, &[args, &bob].concat());
    cluster
        .run_as_printed(false, &["cert", "revoke", text(&cert)])
        .ended(0);
    let refusal = as_bob(&cluster, &["get", "k"]).ended(7).stderr;
    assert!(refusal.contains("revoked"), "{refusal}");
    cluster
        .run_as_printed(false, &["cert", "unrevoke", text(&cert)])
        .ended(0);
    cluster
        .run_as_printed(false, &["cert", "unrevoke", text(&cert)])
        .ended(3);

    // The cluster starts without the flag, and without the admin that it prints.
    let printed_admin = certs.join("admin-dev.pem");
    for (file, holder) in [
        (&printed_admin, "this command"),
        (&certs.join("node-1.pem"), "node 1"),
    ] {
        let refusal = cluster
            .run_as_printed(false, &["cert", "revoke", text(file)])
            .ended(1)
            .stderr;
        assert!(refusal.contains(&format!("{holder} uses")), "{refusal}");
    }
    let forced = ["cert", "revoke", text(&printed_admin), "--force"];
    let own = cluster.run_as_printed(false, &forced).ended(0);
    assert!(own.stderr.contains("your own access"), "{}", own.stderr);
    wait_until("the node has the revocation", || {
        cluster.run_as_printed(false, &["get", "k"]).status == 7
    });
    cluster.stop(Signal::TERM);
    let cluster = Cluster::start_with_masters(&["--dir", dir]);
    cluster.run_as_printed(false, &["get", "k"]).ended(7);
    as_bob(&cluster, &["get", "k"]).ended(0);
    cluster.run_as_printed(true, &["get", "k"]).ended(0);
}

#[test]
#[ignore = "slow"]
fn without_masters_expired_certificates_are_renewed_and_the_deny_file_applies() {
    let scratch = tempfile::tempdir().expect("a directory");
    let certs = scratch.path().join("certs");
    let flags = ["--secure", "--nodes", "1", "--dir", text(scratch.path())];
    let mut cluster = Cluster::start(&flags);
    cluster.run_as_printed(true, &["put", "k", "v"]).ended(0);
    let id = cluster.ready().cluster_id.parse().expect("a cluster ID");
    cluster.stop(Signal::TERM);

    let expired = Validity {
        from: SystemTime::UNIX_EPOCH,
        until: SystemTime::now() - Duration::from_secs(60),
    };
    let ca_files = KeyPairFiles {
        cert: certs.join("ca.pem"),
        key: certs.join("ca.key"),
    };
    let ca = Authority::load(&ca_files, None).expect("the CA");
    let node = ca.issue(&"node/1".parse().expect("valid"), &[], expired);
    let expired_ca = Authority::create(id, expired).expect("a CA").1;
    for (name, issued) in [("node-1", node.expect("issued")), ("ca", expired_ca)] {
        harness::write(&certs, &format!("{name}.pem"), &issued.cert_pem);
        harness::write(&certs, &format!("{name}.key"), &issued.key_pem);
        let cluster = Cluster::start(&flags);
        cluster.run_as_printed(true, &["get", "k"]).ended(0);
    }

    let node_dir = scratch.path().join("node-1");
    let mut cluster = Cluster::start(&flags);
    harness::write(&node_dir, "deny.txt", "user/app\n");
    wait_until("the user is refused", || {
        let refusal = cluster.run_as_printed(true, &["get", "k"]).stderr;
        refusal.contains("deny file")
    });

    // A node without a config needs a snapshot that is signed under the new CA.
    cluster.kill(1);
    std::fs::remove_dir_all(node_dir.join("config")).expect("removed");
    cluster.restart(1);
    wait_until("the node serves with the config from the store", || {
        cluster.run_as_printed(false, &["get", "k"]).status == 0
    });
}

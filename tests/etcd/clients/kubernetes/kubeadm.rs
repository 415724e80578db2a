//! kubeadm's preflight check of an external etcd.
//!
//! kubeadm cannot run one check alone, and the others bind ports and look for services. So it runs
//! without privileges or a `PATH`, with an empty `/run`, in a network namespace that has only the
//! cluster.

use std::path::Path;
use std::process::Command;

use catena_testkit::require;
use serde_json::json;

use crate::etcd::clients::{directory, endpoints, isolated};
use crate::harness::{Cluster, catena, finish, tools, write};

const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// kubeadm refuses to advertise an address of `127.0.0.0/8`. It does not connect to this one.
const OWN_ADDRESS: &str = "192.0.2.1";
/// Runs the program `$0` in a private `/run`, with copies of the files in the current directory.
const SANDBOX: &str = r#"
mount -t tmpfs none /run
cp kubeadm.yaml certs/ca.pem certs/user-kubernetes.* /run
chown -R 65534 /run
touch /run/kubeadm
mount --bind -o ro "$0" /run/kubeadm
cd /run
exec setpriv --reuid 65534 --regid 65534 --clear-groups --no-new-privs \
    env -i KUBEADM_INIT_DRYRUN_DIR=/run/dry ./kubeadm "$@"
"#;

/// Returns a command that runs its arguments in a new network namespace.
fn in_new_network() -> Command {
    let script = format!(r#"ip link set lo up; ip address add {OWN_ADDRESS} dev lo; exec "$@""#);
    let mut unshare = isolated("unshare");
    unshare.env("PATH", PATH);
    unshare.args(["--net", "--mount", "sh", "-ec", &script, "sh"]);
    unshare
}

/// Returns kubeadm's complaints about a secure cluster that reports `version`, or its default.
fn complaints(kubeadm: &Path, version: Option<&str>) -> Vec<String> {
    let mut dev = in_new_network();
    dev.arg(catena().get_program());
    dev.envs(version.map(|version| ("CATENA_ETCD_VERSION", version)));
    let cluster = Cluster::start_with_program(dev, &["--secure", "--masters", "1", "--nodes", "1"]);
    let init = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": OWN_ADDRESS},
        "nodeRegistration": {"name": "localhost", "criSocket": "unix:///run/none.sock"},
    });
    let config = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        // Without it, kubeadm would look the latest release up.
        "kubernetesVersion": "v1.34.3",
        "etcd": {"external": {
            "endpoints": [endpoints(&cluster, "https://")],
            "caFile": "/run/ca.pem",
            "certFile": "/run/user-kubernetes.pem",
            "keyFile": "/run/user-kubernetes.key",
        }},
    });
    let dir = directory(&cluster);
    write(&dir, "kubeadm.yaml", &format!("{init}\n---\n{config}\n"));

    // This needs only the files of the CA.
    let mut issue = catena();
    issue.args(["cert", "user", "kubernetes"]).current_dir(&dir);
    finish(&mut issue, b"").ended(0);

    let mut command = isolated("nsenter");
    command.env("PATH", PATH).current_dir(dir);
    command.arg(format!("--net=/proc/{}/ns/net", cluster.dev_pid()));
    command.args(["unshare", "--mount", "sh", "-ec", SANDBOX]);
    // Each failed check is then a warning, and no image is pulled.
    let args = "init phase preflight --config kubeadm.yaml --dry-run --ignore-preflight-errors=all";
    command.arg(kubeadm).args(args.split(' ')).arg("-v=1");
    let finished = finish(&mut command, b"").ended(0);
    let output = finished.text() + &finished.stderr;
    let has_checked = output.contains("validating the external etcd version");
    assert!(has_checked, "{output}");
    let complaints = output.lines().filter(|line| line.contains("ExternalEtcd"));
    complaints.map(str::to_owned).collect()
}

#[test]
#[ignore = "slow"]
fn kubeadm_accepts_the_default_version_and_refuses_an_older_one() {
    let Some(kubeadm) = tools::program("kubernetes", "kubeadm") else {
        return;
    };
    if !rustix::process::geteuid().is_root() {
        return require::skip("root", "kubeadm runs as another user");
    }
    let probe = in_new_network().arg("true").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return require::skip("namespaces", "cannot create a network namespace");
    }
    assert_eq!(complaints(&kubeadm, None), [""; 0]);
    let refused = complaints(&kubeadm, Some("3.5.21"));
    let is_expected = matches!(&refused[..], [line] if line.ends_with("Current version: 3.5.21"));
    assert!(is_expected, "{refused:?}");
}

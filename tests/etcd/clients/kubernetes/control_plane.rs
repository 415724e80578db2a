//! Starts kube-apiserver and kube-controller-manager, and runs `kubectl` against them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use catena_testkit::ports;
use serde_json::{Value, json};

use crate::etcd::clients::{directory, endpoints, guide_block, isolated, retry_until};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, Finished, finish, is_alive, tools, write};

/// The programs of Kubernetes.
pub(super) struct Programs {
    api_server: PathBuf,
    controllers: PathBuf,
    kubectl: PathBuf,
}

impl Programs {
    /// Returns `None` if the test must be skipped.
    pub(super) fn find() -> Option<Self> {
        Some(Self {
            api_server: tools::program("kubernetes", "kube-apiserver")?,
            controllers: tools::program("kubernetes", "kube-controller-manager")?,
            kubectl: tools::program("kubernetes", "kubectl")?,
        })
    }
}

/// A control plane without nodes, so no Pod ever runs.
pub(super) struct ControlPlane {
    controllers: Option<Daemon>,
    pub(super) api_server: Daemon,
    kubectl: PathBuf,
    dir: tempfile::TempDir,
}

impl ControlPlane {
    /// Starts the programs as the user of the guide, and waits until the API server is ready.
    pub(super) fn start(programs: Programs, cluster: &Cluster) -> Self {
        let words = guide_block("Kubernetes").split_whitespace();
        let mut api_server = isolated(&programs.api_server);
        api_server.current_dir(directory(cluster));
        api_server.args(words.filter(|word| word.contains("file=")));
        api_server.arg(format!("--etcd-servers={}", endpoints(cluster, "https://")));
        Self::start_with(programs, api_server)
    }

    /// Does the same on a store without TLS.
    pub(super) fn start_at(programs: Programs, etcd: SocketAddr) -> Self {
        let mut api_server = isolated(&programs.api_server);
        api_server.arg(format!("--etcd-servers=http://{etcd}"));
        Self::start_with(programs, api_server)
    }

    fn start_with(programs: Programs, mut api_server: Command) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let addr = ports::free();
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "users": [{"name": "test", "user": {"token": "secret"}}],
            "clusters": [{"name": "test", "cluster": {
                "server": format!("https://{addr}"),
                "certificate-authority": "apiserver.crt",
            }}],
        });
        write(dir.path(), "kubeconfig", &config.to_string());
        add_flags(&mut api_server, dir.path(), addr.port());
        let mut plane = Self {
            controllers: None,
            api_server: Daemon::start(&mut api_server, dir.path().join("api-server.log")),
            kubectl: programs.kubectl,
            dir,
        };
        plane.wait_ready();
        let mut controllers = isolated(programs.controllers);
        controllers.current_dir(plane.dir.path()).args([
            "--kubeconfig=kubeconfig",
            "--secure-port=0",
            "--leader-elect=false",
            "--controllers=deployment,replicaset,namespace,serviceaccount,garbagecollector",
        ]);
        let log = plane.dir.path().join("controllers.log");
        plane.controllers = Some(Daemon::start(&mut controllers, log));
        plane
    }

    #[track_caller]
    pub(super) fn wait_ready(&self) {
        retry_until("the API server is ready", || {
            assert!(is_alive(self.api_server.pid()), "the API server has exited");
            self.kubectl("get --raw /readyz", &Value::Null).status == 0
        });
    }

    /// Runs `kubectl`, with `input` as the file `-`.
    pub(super) fn kubectl(&self, args: &str, input: &Value) -> Finished {
        let mut kubectl = isolated(&self.kubectl);
        kubectl.current_dir(self.dir.path());
        kubectl.env("HOME", self.dir.path());
        kubectl.args(["--kubeconfig=kubeconfig", "--namespace=shop"]);
        kubectl.args(args.split_whitespace());
        finish(&mut kubectl, input.to_string().as_bytes())
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn run(&self, args: &str) -> String {
        self.kubectl(args, &Value::Null).ended(0).text()
    }

    #[track_caller]
    pub(super) fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.run(args)).expect("JSON")
    }

    /// Creates an object, despite a failover or a resource that is not served yet.
    #[track_caller]
    pub(super) fn create(&self, object: &Value) {
        retry_until(&format!("{object} is created"), || {
            let finished = self.kubectl("create --validate=false --filename -", object);
            finished.status == 0 || finished.stderr.contains("(AlreadyExists)")
        });
    }

    /// Waits until the namespace has `count` objects of a resource.
    #[track_caller]
    pub(super) fn wait_count(&self, resource: &str, count: usize) {
        retry_until(&format!("there are {count} {resource}"), || {
            let names = self.kubectl(&format!("get {resource} --output name"), &Value::Null);
            names.status == 0 && names.text().lines().count() == count
        });
    }
}

fn add_flags(command: &mut Command, dir: &Path, port: u16) {
    let tokens = write(dir, "tokens.csv", "secret,admin,1,system:masters\n");
    // The key that the API server makes for TLS also signs the tokens of service accounts.
    let (key, dir) = (dir.join("apiserver.key"), dir.display());
    command.args([
        format!("--secure-port={port}"),
        format!("--cert-dir={dir}"),
        format!("--token-auth-file={tokens}"),
        format!("--service-account-key-file={}", key.display()),
        format!("--service-account-signing-key-file={}", key.display()),
    ]);
    command.args([
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://localhost",
        "--service-cluster-ip-range=192.0.2.0/24",
        "--etcd-compaction-interval=10s",
        "--etcd-healthcheck-timeout=20s",
        "--etcd-readycheck-timeout=20s",
        "--event-ttl=5s",
        "--lease-reuse-duration-seconds=1",
        // The watch cache would serve the pages of ConfigMaps by itself.
        "--watch-cache-sizes=configmaps#0",
    ]);
}

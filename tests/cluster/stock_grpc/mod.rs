//! Stock gRPC clients with their default limits: Python's `grpcio` and `grpcurl`. The Python tests
//! are in `test_kv.py`. For Go, only the stubs are generated.

mod forwarding;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use crate::harness::{Cluster, finish, tools};

#[test]
#[ignore = "slow"]
fn python_and_grpcurl_work_with_their_defaults() {
    // Each shard has a node that is not a member, and forwards every call.
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "4", "--split-keys", "m"]);
    if let Some(grpcurl) = tools::grpcurl() {
        check_grpcurl(&cluster, &grpcurl);
    }
    let (Some(mut protoc), Some(mut pytest)) = (tools::python(), tools::python()) else {
        return;
    };
    let root = env!("CARGO_MANIFEST_DIR");
    let generated = tempfile::tempdir().expect("a temporary directory");
    protoc
        .current_dir(generated.path())
        .args(["-m", "grpc_tools.protoc", "-I"])
        .arg(Path::new(root).join("proto/proto"))
        .args(["--python_out=.", "--grpc_python_out=."])
        .args(["catena/v1/kv.proto", "catena/v1/config.proto"]);
    finish(&mut protoc, b"").ended(0);
    let nodes = cluster.ready().nodes.iter();
    let nodes = nodes.map(|node| json!({"id": node.id, "addr": node.addr, "pid": node.pid}));
    let processes = json!({"nodes": Vec::from_iter(nodes), "master": cluster.master(1).addr});
    pytest
        .current_dir(root)
        .envs([("no_proxy", "*"), ("no_grpc_proxy", "127.0.0.1")])
        .env("PYTHONPATH", generated.path())
        .env("CLUSTER", processes.to_string())
        .args("-m pytest -q -p no:cacheprovider --tb=short --timeout 120".split(' '))
        .arg("tests/cluster/stock_grpc/test_kv.py");
    let ran = finish(&mut pytest, b"");
    let (report, logs) = (ran.text() + &ran.stderr, cluster.diagnostics());
    assert_eq!(ran.status, 0, "{report}\n{logs}");
}

#[test]
fn the_go_stubs_are_generated_as_one_package_without_further_options() {
    let plugins = ["protoc-gen-go", "protoc-gen-go-grpc"];
    let plugins = plugins.map(|name| tools::program("protoc-go", name));
    let (Some(mut protoc), [Some(messages), Some(services)]) = (tools::python(), plugins) else {
        return;
    };
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto/proto");
    let files = |dir: &Path| -> Vec<PathBuf> {
        let entries = fs::read_dir(dir.join("catena/v1")).expect("a directory");
        let paths = entries.map(|entry| entry.expect("an entry").path());
        paths.collect()
    };
    let generated = tempfile::tempdir().expect("a temporary directory");
    protoc
        .current_dir(generated.path())
        .args(["-m", "grpc_tools.protoc", "-I"])
        .arg(&sources)
        .args([messages, services].map(|path| format!("--plugin={}", path.display())))
        .args(["--go_out=.", "--go-grpc_out=."])
        .args(files(&sources));
    finish(&mut protoc, b"").ended(0);
    let read = |path: &PathBuf| fs::read_to_string(path).expect("a readable file");
    let stubs = Vec::from_iter(files(generated.path()).iter().map(read));
    assert!(stubs.iter().any(|stub| stub.contains("func NewKvClient(")));
    for stub in &stubs {
        // With an import of its own, the package would not build in a module of another name.
        assert!(stub.contains("\npackage catenav1\n") && !stub.contains(" \"catena/v1\"\n"));
    }
    for source in files(&sources) {
        let has_java_options = read(&source).contains("option java_multiple_files = true;");
        assert!(has_java_options, "{}", source.display());
    }
}

fn check_grpcurl(cluster: &Cluster, grpcurl: &Path) {
    let run = |args: &[&str]| {
        let mut command = Command::new(grpcurl);
        let command = command.env("no_proxy", "*").arg("-plaintext");
        let finished = finish(command.args(args), b"");
        finished.text() + &finished.stderr
    };
    let node = &cluster.node(1).addr;
    for addr in [node, &cluster.master(1).addr] {
        let request = r#"{"service": "liveness"}"#;
        let health = run(&["-d", request, addr, "grpc.health.v1.Health/Check"]);
        assert!(health.contains(r#""status": "SERVING""#), "{health}");
        let detail = run(&[addr, "describe", "google.rpc.RetryInfo"]);
        assert!(detail.contains("Duration retry_delay"), "{detail}");
    }
    let error = run(&["-d", "{}", node, "catena.v1.Kv/Get"]);
    for decoded in [r#""reason": "INVALID""#, r#""indefinite": "false""#] {
        assert!(error.contains(decoded), "{error}");
    }
}

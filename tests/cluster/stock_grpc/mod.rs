//! Stock gRPC clients with their default limits: Python's `grpcio` and `grpcurl`. The Python tests
//! are in `test_kv.py`.

mod forwarding;

use std::path::Path;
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

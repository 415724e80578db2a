//! More idle clients than a daemon has file descriptors lock out no peer, node, operator or probe.

use std::io::Write;
use std::net::TcpStream;

use catena_testkit::{http, wait_until};
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::harness::{self, Cluster};

const FILES: usize = 256;
/// The HTTP/2 preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Writes a program that runs the binary under test with at most [`FILES`] open files.
fn with_few_files(dir: &std::path::Path) -> std::path::PathBuf {
    let binary = env!("CARGO_BIN_EXE_catena");
    let script = format!("#!/bin/sh\nulimit -n {FILES} && exec '{binary}' \"$@\"\n");
    let path = dir.join("few-files");
    // Write it from another process: if a fork of this one inherited the descriptor, running the
    // script would fail with `ETXTBSY`.
    let mut writer = std::process::Command::new("sh");
    writer
        .args(["-c", "cat > \"$0\" && chmod +x \"$0\""])
        .arg(&path);
    harness::finish(&mut writer, script.as_bytes()).ended(0);
    path
}

/// Opens `count` connections that send nothing, a part of `opening`, or all of it.
fn idle(addr: &str, opening: &[u8], count: usize) -> Vec<TcpStream> {
    let open = |at: usize| {
        let mut stream = TcpStream::connect(addr).expect("the port accepts connections");
        // The daemon may have closed it already.
        let _ = stream.write_all(&opening[..opening.len() * (at % 3) / 2]);
        stream
    };
    (0..count).map(open).collect()
}

#[test]
#[ignore = "slow"]
fn idle_clients_on_both_ports_stop_neither_failover_nor_probes() {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("the soft limit can be raised to the hard limit");
    let dir = tempfile::tempdir().expect("a directory");
    let program = with_few_files(dir.path());
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let head = cluster.with_role(1, "head");
    cluster.kill(head);
    cluster.restart_as(&program, head);
    for id in 1..=3 {
        cluster.kill_master(id);
        cluster.restart_master_as(&program, id);
    }
    cluster.wait_control_plane();
    cluster.wait_healthy();

    let mut daemons: Vec<_> = (1..=3).map(|id| cluster.master(id).clone()).collect();
    daemons.push(cluster.node(head).clone());
    let mut held = Vec::new();
    for daemon in &daemons {
        held.push(idle(&daemon.addr, PREFACE, FILES + 50));
        held.push(idle(&daemon.http, b"GET /livez HTTP/1.1\r\n", FILES / 2));
    }
    for daemon in &daemons {
        wait_until("a probe is served", || {
            http::get(&daemon.http, "/livez").status == 200
        });
    }
    cluster.wait_control_plane();

    // A new leader and the repair of the chain both need new connections.
    let (leader, middle) = (cluster.leader(), cluster.with_role(1, "middle"));
    cluster.kill_master(leader);
    cluster.kill(middle);
    wait_until("the dead member is removed", || {
        let status = cluster.status().unwrap_or_default();
        let members = status["chains"][0]["members"].as_array();
        members.is_some_and(|members| members.len() == 2)
    });
    for daemon in &daemons {
        let log = std::fs::read_to_string(daemon.dir.with_extension("log")).expect("a log");
        assert!(!log.contains("Too many open files"), "{log}");
    }
    // Descriptors were never short because idle connections were closed, not left unaccepted.
    let survivor = usize::try_from(leader % 3).expect("small");
    let closed = held[2 * survivor]
        .iter()
        .skip(2)
        .step_by(3)
        .filter(|s| is_closed(s));
    assert!(closed.count() > 0);
}

fn is_closed(mut stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).expect("a socket");
    let drained = std::io::copy(&mut stream, &mut std::io::sink());
    !drained.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

//! The listener as a part of the node: startup, limits, restarts, shutdown and `catena dev`.

use std::net::TcpListener;
use std::process::Command;

use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::tools::export_redis_path;
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, catena, finish, is_alive, signal};

#[test]
#[ignore = "slow"]
fn every_node_serves_and_restarts_with_every_master_dead() {
    // The fourth node is in no chain.
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "4"]);
    let open = |cluster: &Cluster, node| Connection::open(cluster.resp_addr(node));
    for node in 1..=4 {
        let counted = open(&cluster, node).run("INCR visits");
        assert_eq!(counted, Value::Integer(node as i64));
    }
    let row = cluster.run(&["get", "resp/0/visits"]).ended(0);
    assert_eq!(row.text().trim(), "4");
    let status = cluster.status().expect("a status");
    assert_eq!(
        status["chains"][0]["members"].as_array().map(Vec::len),
        Some(3)
    );
    assert!(cluster.gauge(1, "catena_resp_commands_total") >= 1.0);

    cluster.kill_master(1);
    cluster.kill_all();
    (1..=4).for_each(|node| cluster.restart(node));
    for node in 1..=4 {
        let mut connection = Connection::open_when_serving(cluster.resp_addr(node));
        let counted = connection.run("INCR visits");
        assert_eq!(counted, Value::Integer(4 + node as i64));
    }
}

#[test]
#[ignore = "slow"]
fn a_port_in_use_fails_before_the_data_directory_exists() {
    let other = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = other.local_addr().expect("bound").to_string();
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("node");
    let mut node = catena();
    node.args(["serve", "node", "--node-id", "1", "--resp-listen", &taken])
        .args(["--cluster-id", &"1".repeat(32)])
        .args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--dir"])
        .arg(&dir);
    let error = finish(&mut node, b"").ended(2).stderr;
    assert!(error.contains(&format!("cannot listen on {taken} for Redis")));
    assert!(error.contains("`resp_listen` to a free port"), "{error}");
    assert!(!dir.exists());
}

#[test]
fn a_full_port_refuses_new_clients_and_keeps_everything_else_working() {
    const FILES: usize = 256;
    let mut limited = Command::new("sh");
    limited.args(["-c", &format!("ulimit -n {FILES} && exec \"$0\" \"$@\"")]);
    limited.arg(env!("CARGO_BIN_EXE_catena"));
    let cluster = Cluster::start_with_program(limited, &["--nodes", "1"]);
    let open = || {
        let mut connection = Connection::open(cluster.resp_addr(1));
        (connection.run("PING"), connection)
    };
    let mut served: Vec<_> = (0..FILES / 8).map(|_| open()).collect();
    assert!(
        served
            .iter()
            .all(|client| client.0 == Value::simple("PONG"))
    );

    // More than may wait for their refusal, and none of them closes its end.
    let refused: Vec<_> = (0..FILES / 32).map(|_| open()).collect();
    let count = refused.len() as f64;
    for (reply, mut connection) in refused {
        let full = Value::Error("ERR max number of clients reached".into());
        assert_eq!(reply, full);
        assert!(connection.is_closed());
    }
    let rejected = cluster.gauge(1, "catena_resp_rejected_connections_total");
    assert_eq!(rejected, count);
    cluster.run(&["put", "resp/0/key", "native"]).ended(0);
    for (_, connection) in &mut served {
        assert_eq!(connection.run("GET key"), Value::bulk("native"));
    }
    served.pop();
    wait_until("the permit is free", || !open().0.is_error("ERR"));
}

#[test]
fn a_client_on_the_port_of_the_other_protocol_learns_which_to_use() {
    let cluster = Cluster::start_with_resp(1);
    let mut redis = Connection::open(cluster.endpoints().parse().expect("an address"));
    for command in ["CLIENT SETINFO LIB-NAME test", "GET key"] {
        let error = redis.run(command).expect_error("ERR this is a gRPC port");
        assert!(error.contains("`resp_listen`"), "{error}");
    }
    let endpoint = cluster.resp_addr(1).to_string();
    for command in ["status", "whoami"] {
        let refused = finish(catena().args([command, "--endpoints", &endpoint]), b"");
        let error = refused.ended(5).stderr;
        assert!(error.contains("the port for Redis clients"), "{error}");
    }

    // An inline command may start like HTTP/2.
    let mut inline = Connection::open(cluster.resp_addr(1));
    inline.send_raw(b"PING\r\n");
    assert_eq!(inline.read(), Value::simple("PONG"));
}

#[test]
fn a_graceful_stop_closes_idle_connections_and_finishes_the_commands_in_flight() {
    let cluster = Cluster::start_with_resp(2);
    let (head, tail) = (cluster.pid(1), cluster.pid(2));
    let [mut idle, mut busy] = [(); 2].map(|()| Connection::open(cluster.resp_addr(1)));
    assert_eq!(idle.run("SET count 0"), Value::ok());
    // The write cannot commit until the tail continues.
    signal(tail, Signal::STOP);
    busy.send(&["INCR", "count"]);
    wait_until("the command has arrived", || {
        cluster.gauge(1, "catena_resp_commands_total") == 2.0
    });
    signal(head, Signal::TERM);
    let is_closed = idle.is_closed();
    signal(tail, Signal::CONT);
    assert!(is_closed);
    assert_eq!(busy.read(), Value::Integer(1));
    assert!(busy.is_closed());
    wait_until("the node exits", || !is_alive(head));
}

#[test]
fn dev_replaces_a_port_that_is_missing_or_taken_and_keeps_the_others() {
    let scratch = tempfile::tempdir().expect("a directory");
    let flags = ["--dir", scratch.path().to_str().expect("UTF-8")];
    let addresses = |cluster: &Cluster| [1, 2, 3].map(|node| cluster.resp_addr(node));
    let before = addresses(&Cluster::start(&flags));
    // Release 0.2 wrote no such address.
    let path = scratch.path().join("cluster.json");
    let read = || -> serde_json::Value {
        serde_json::from_slice(&std::fs::read(&path).expect("a file")).expect("JSON")
    };
    let mut file = read();
    let first = file["nodes"][0].as_object_mut().expect("a node");
    first.remove("resp").expect("an address");
    std::fs::write(&path, file.to_string()).expect("written");
    let _other = TcpListener::bind(before[1]).expect("the port is free");

    let cluster = Cluster::start(&flags);
    let after = addresses(&cluster);
    assert!(after[1] != before[1] && after[2] == before[2]);
    for (at, addr) in after.into_iter().enumerate() {
        assert_eq!(Connection::open(addr).run("SET key 1"), Value::ok());
        assert_eq!(read()["nodes"][at]["resp"], addr.to_string());
    }
}

#[test]
fn the_redis_cli_line_of_dev_works_as_printed() {
    let Some(path) = export_redis_path() else {
        return;
    };
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("it's here");
    let dir = dir.to_str().expect("UTF-8");
    for flags in [&[][..], &["--secure", "--dir", dir]] {
        let cluster = Cluster::start(&[&["--nodes", "1"], flags].concat());
        wait_until("dev has printed everything", || {
            cluster.dev_output().contains("Ctrl-C")
        });
        let printed = cluster.dev_output();
        let line = printed.lines().find(|line| line.contains("redis-cli -h"));
        let line = format!("{path}; {} incrby visits 7", line.expect("a command"));
        let replied = finish(Command::new("sh").args(["-c", &line]), b"").ended(0);
        assert_eq!(replied.text().trim(), "7", "{line}");
    }
}

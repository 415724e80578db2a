//! CoreDNS with its `etcd` plugin.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use catena_testkit::{ports, wait_until};

use super::{Etcdctl, endpoints, healthy_member, isolated};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, tools, write};

const NAME: &str = "web.example.test";
const NO_ERROR: u8 = 0;
const NO_SUCH_NAME: u8 = 3;

/// Asks for the addresses of [`NAME`]. Returns the response's code and the sorted last bytes of
/// those in 192.0.2.0/24, or `None` without a response.
fn resolve(server: SocketAddr) -> Option<(u8, Vec<u8>)> {
    // An ID, no flags, and one question.
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in NAME.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    // The end of the name, type A and class IN.
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    let timeout = Some(Duration::from_secs(10));
    socket.set_read_timeout(timeout).expect("a timeout");
    socket.connect(server).ok()?;
    socket.send(&query).ok()?;
    let mut response = [0; 512];
    let bytes = socket.recv(&mut response).ok()?;
    // A record ends with the length of its address, and the address.
    let records = response[..bytes].windows(6);
    let records = records.filter(|record| record.starts_with(&[0, 4, 192, 0, 2]));
    let mut hosts = Vec::from_iter(records.map(|record| record[5]));
    hosts.sort_unstable();
    Some((response[3] & 0xf, hosts))
}

#[test]
#[ignore = "slow"]
fn coredns_serves_the_current_records() {
    let (Some(coredns), Some(program)) = (tools::program("coredns", "coredns"), Etcdctl::find())
    else {
        return;
    };
    let mut cluster = Cluster::start_with_masters(&[]);
    let etcdctl = Etcdctl::new(&program, &endpoints(&cluster, ""));
    // The test's claim holds the UDP port on 127.0.0.1.
    let server = SocketAddr::from(([127, 0, 0, 2], ports::free().port()));
    let corefile = format!(
        "example.test:{} {{\n bind {}\n errors\n etcd {{\n  endpoint {}\n }}\n}}\n",
        server.port(),
        server.ip(),
        endpoints(&cluster, "http://").replace(',', " ")
    );
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = isolated(coredns);
    command.args(["-conf", &write(dir.path(), "Corefile", &corefile)]);
    let _coredns = Daemon::start(&mut command, dir.path().join("coredns.log"));
    wait_until("CoreDNS serves", || {
        resolve(server) == Some((NO_SUCH_NAME, vec![]))
    });

    let put = |host: u8, flags: &str| {
        let record = format!(r#"{{"host":"192.0.2.{host}"}}"#);
        etcdctl.run(&format!(
            "put /skydns/test/example/web/{host} {record} {flags}"
        ));
    };
    put(1, "");
    let lease = etcdctl.grant(600);
    put(2, &format!("--lease {lease}"));
    // This client's `:authority` is malformed. Each call also has another timeout, so the table of
    // compressed headers overflows several times on each connection.
    for _ in 0..600 {
        assert_eq!(resolve(server), Some((NO_ERROR, vec![1, 2])));
    }
    etcdctl.run(&format!("lease revoke {lease}"));
    assert_eq!(resolve(server), Some((NO_ERROR, vec![1])));

    cluster.kill(healthy_member(&cluster, "tail"));
    wait_until("CoreDNS serves without the tail", || {
        resolve(server) == Some((NO_ERROR, vec![1]))
    });
    put(3, "");
    assert_eq!(resolve(server), Some((NO_ERROR, vec![1, 3])));
}

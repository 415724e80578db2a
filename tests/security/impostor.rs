//! A server with one node's certificate at the address of another.

use std::io::Read;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use catena_security::issue::Issued;
use catena_testkit::wait_until;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::harness::wire::Connection;
use crate::security::cluster::{MASTER, NODES, SecureCluster};

/// The numbers of connections that ended in the handshake, and that sent data after it.
#[derive(Default)]
struct Dialed {
    refused: AtomicUsize,
    trusted: AtomicUsize,
}

fn pose(addr: &str, issued: &Issued) -> Arc<Dialed> {
    let chain = CertificateDer::pem_slice_iter(issued.cert_pem.as_bytes());
    let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("a key");
    #[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default versions")
        .with_no_client_auth()
        .with_single_cert(chain.flatten().collect(), key);
    let config = Arc::new(config.expect("a certificate"));
    let listener = TcpListener::bind(addr).expect("the port is free");
    let dialed = Arc::<Dialed>::default();
    let counts = Arc::clone(&dialed);
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let tls = ServerConnection::new(Arc::clone(&config)).expect("a connection");
            let count = match StreamOwned::new(tls, socket).read(&mut [0]) {
                Ok(1) => &counts.trusted,
                _ => &counts.refused,
            };
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    dialed
}

#[test]
#[ignore = "slow"]
fn the_listeners_and_the_console_send_nothing_to_another_node_than_they_dial() {
    let mut cluster = SecureCluster::start();
    let token = cluster.add_user("alice", "--read-write resp/");
    let head = cluster.status()["chains"][1]["members"][0]["node"].as_u64();
    let head = head.expect("the head of the Redis keys") as usize - 1;
    let [dialed, other, asked] = [0, 1, 2].map(|no| NODES[(head + no) % NODES.len()]);
    // Without a master, the dead head stays in the routes.
    cluster.kill(MASTER);
    cluster.kill(dialed);
    let counts = pose(&cluster.addr(dialed), &cluster.issue(other));

    let stream = cluster.anonymous().stream(&cluster.resp(asked), b"any");
    let mut redis = Connection::over(stream.expect("the port accepts"));
    redis.call(&["AUTH", &token]);
    redis
        .call(&["SET", "key", "secret"])
        .expect_error("UNAVAILABLE");
    let admin = cluster.holder("admin/root");
    wait_until("the console has asked every node", || {
        let (_, body) = admin.http("GET", &cluster.http(asked), "/console/state");
        let state: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
        state["nodes"][head]["responds"] == false
    });
    assert!(counts.refused.load(Ordering::Relaxed) > 0);
    assert_eq!(counts.trusted.load(Ordering::Relaxed), 0);
}

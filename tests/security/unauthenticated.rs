//! The limits on connections that have not authenticated.

use std::io::{ErrorKind, Read, Write};

use catena_proto::wire;
use catena_testkit::wait_until;

use crate::security::client::{HTTP2_PREFACE, socket};
use crate::security::cluster::{MASTER, NODES, SecureCluster};

const OPEN: &str = "unauthenticated_connections";

/// Reads until the server closes the connection.
#[track_caller]
fn assert_closed(mut stream: impl Read) {
    let ended = stream
        .read_to_end(&mut Vec::new())
        .map_err(|why| why.kind());
    assert!(
        !matches!(ended, Err(ErrorKind::WouldBlock | ErrorKind::TimedOut)),
        "still open"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unauthenticated_connections_are_bounded_and_disturb_no_chain() {
    let cluster = SecureCluster::start();
    let alice = cluster.bearer(&cluster.add_user("alice", "--read-write a/"));
    let epochs = |cluster: &SecureCluster| {
        let chains = cluster.status()["chains"]
            .as_array()
            .cloned()
            .expect("chains");
        chains
            .iter()
            .map(|chain| chain["epoch"].as_u64().expect("an epoch"))
            .collect::<Vec<_>>()
    };
    let before = epochs(&cluster);
    let addr = cluster.addr(NODES[0]);

    // Number: silent sockets and unresponsive handshakes displace only each other.
    let flood: Vec<_> = (0..700)
        .map(|at| {
            let mut stream = socket(&addr).expect("connected");
            stream
                .write_all(&b"\x16\x03\x01"[..at % 4])
                .expect("written");
            stream
        })
        .collect();
    // The scrape is also unauthenticated until its handshake ends.
    let open = cluster.metric(NODES[0], OPEN).expect("the metric");
    assert!((1..=513).contains(&open), "{open}");
    // A first request that is much larger than the limit on bytes passes with a valid token.
    let put = wire::PutRequest {
        key: "a/1".into(),
        value: vec![0; 1 << 20].into(),
        ..Default::default()
    };
    alice
        .kv(&addr)
        .put(put)
        .await
        .expect("a new client is served");

    // Bytes: HTTP/2 skips frames of an unknown type, so only the limit stops them.
    let mut stream = cluster
        .anonymous()
        .stream(&cluster.addr(NODES[1]), b"h2")
        .expect("connected");
    stream.write_all(HTTP2_PREFACE).expect("written");
    let frame = [&[0, 0x40, 0, 0xf0, 0, 0, 0, 0, 0][..], &[0; 0x4000]].concat();
    let sent = (0..4096)
        .take_while(|_| stream.write_all(&frame).is_ok())
        .count();
    assert!(sent < 1024, "{sent} frames went beyond the socket buffers");

    // Time: a complete handshake and preface do not extend it.
    let idle = [NODES[2], MASTER].map(|process| {
        let mut stream = cluster
            .anonymous()
            .stream(&cluster.addr(process), b"h2")
            .expect("connected");
        stream.write_all(HTTP2_PREFACE).expect("written");
        stream
    });
    flood.into_iter().for_each(assert_closed);
    idle.into_iter().for_each(assert_closed);
    wait_until("no unauthenticated connection is left", || {
        cluster.metric(NODES[0], OPEN) == Some(0)
    });
    assert_eq!(epochs(&cluster), before);
}

#[test]
fn a_failed_probe_gives_its_reason_only_to_an_authenticated_caller() {
    let mut cluster = SecureCluster::prepare();
    cluster.spawn(NODES[0]);
    let http = cluster.http(NODES[0]);
    let unavailable = (503, "unavailable\n".to_owned());
    for stranger in [
        cluster.anonymous(),
        crate::security::client::Credentials::default(),
    ] {
        assert_eq!(
            stranger.http("GET", &http, "/livez"),
            (200, "ok\n".to_owned())
        );
        assert_eq!(stranger.http("GET", &http, "/readyz"), unavailable);
    }
    let (status, why) = cluster.holder("admin/root").http("GET", &http, "/readyz");
    assert!(status == 503 && why != unavailable.1, "{status} {why}");
}

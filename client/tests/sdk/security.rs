//! Errors and rerouting when nodes refuse the caller. The fake cluster has no TLS, so its nodes
//! refuse in plaintext.

#![allow(clippy::disallowed_methods, reason = "tests of the runtime")]

use std::time::Duration;

use catena_client::admin::ClusterMonitor;
use catena_client::{
    Client, Connector, Error, Masters, Options, ScanRange, SecurityFailure, WatchRange,
};
use catena_proto::errors::Reason;
use catena_testkit::eventually;
use tokio::net::{TcpListener, TcpStream};

use crate::fake::{Cluster, Fault};

/// A timeout that no test outlasts, so an error that waits for it fails the test.
const NEVER: Duration = Duration::from_secs(3600);

fn patient(sessions: bool) -> Options {
    Options {
        timeout: NEVER,
        connect_timeout: NEVER,
        sessions,
        ..Options::default()
    }
}

/// Returns the error of an operation that must fail before its timeout.
async fn error_of<T>(operation: impl Future<Output = Result<T, Error>>) -> Error {
    let ended = tokio::time::timeout(Duration::from_secs(20), Box::pin(operation)).await;
    ended.expect("a prompt error").err().expect("an error")
}

#[tokio::test]
async fn every_path_reports_a_refusal_without_waiting_for_the_timeout() {
    for (reason, class) in [
        (Reason::TlsRequired, SecurityFailure::TlsRequired),
        (Reason::Unauthenticated, SecurityFailure::Unauthenticated),
        (Reason::PermissionDenied, SecurityFailure::PermissionDenied),
    ] {
        let cluster = Cluster::start(3, &[]);
        let client = cluster.client(patient(true)).await;
        let once = cluster.client(patient(false)).await;
        let masters = Masters::new(cluster.endpoints(), client.cluster());
        cluster.world().refuse_all(Some(reason));
        let errors = [
            error_of(once.put("k", "v")).await,
            error_of(once.put("k", vec![0; 200 << 10])).await,
            error_of(client.put("k", "v")).await,
            error_of(client.get("k")).await,
            error_of(client.scan(ScanRange::prefix("k")).next()).await,
            error_of(client.watch(WatchRange::prefix("k"))).await,
            error_of(client.learn_all_routes()).await,
            error_of(Client::connect(cluster.endpoints(), patient(true))).await,
            error_of(ClusterMonitor::new(cluster.endpoints(), NEVER).poll()).await,
            error_of(masters.change_chain(Default::default(), NEVER)).await,
            error_of(catena_client::node_status_at(&cluster.addr(1), NEVER)).await,
        ];
        for (path, error) in errors.iter().enumerate() {
            let found = (error.security(), error.code());
            assert_eq!(found, (Some(class), class.code()), "path {path}: {error}");
        }
    }
}

#[tokio::test]
async fn requests_go_around_a_head_that_refuses_the_connection() {
    let cluster = Cluster::start(3, &[]);
    cluster.world().node(1).gate = Some(Reason::TlsRequired);
    let client = cluster.client(Options::default()).await;
    for value in 1..=100 {
        assert_eq!(
            client.increment("n", 1).await.expect("forwarded").value,
            value
        );
        assert!(client.get("n").await.expect("another member").is_some());
    }
    let mut scan = client.scan(ScanRange::prefix("n"));
    assert!(scan.next().await.expect("another member").is_some());
    let refused = cluster.world().node(1).refused_calls;
    assert!(refused < 50, "the head was called {refused} times");
}

#[tokio::test]
async fn a_dead_member_does_not_hide_the_refusal_of_the_others() {
    let mut cluster = Cluster::start(3, &[]);
    let client = cluster.client(patient(true)).await;
    cluster.world().refuse_all(Some(Reason::Unauthenticated));
    cluster.kill(2);
    let connect = Client::connect(cluster.endpoints(), patient(true));
    let errors = tokio::join!(error_of(client.get("k")), error_of(connect));
    assert_eq!(
        (errors.0.code(), errors.1.code()),
        ("unauthenticated", "unauthenticated")
    );
}

#[tokio::test]
async fn a_revocation_leaves_the_write_in_flight_unknown_and_fails_later_ones() {
    for sessions in [false, true] {
        let cluster = Cluster::start(1, &[]);
        let client = cluster.client(patient(sessions)).await;
        client.put("warm", "up").await.expect("put");
        cluster.world().node(1).script.push_back(Fault::Revoke);
        let error = error_of(client.put("k", "v")).await;
        let found = (error.is_unknown(), error.security());
        assert_eq!(
            found,
            (true, Some(SecurityFailure::Unauthenticated)),
            "{error}"
        );
        for _ in 0..100 {
            assert_eq!(
                error_of(client.put("k", "v")).await.code(),
                "unauthenticated"
            );
        }
        let refused = cluster.world().node(1).refused_calls;
        assert!(refused < 50, "the client reconnected {refused} times");

        cluster.world().refuse_all(None);
        eventually("the client recovers", async || {
            client.put("k", "v").await.is_ok()
        })
        .await;
    }
}

#[tokio::test]
async fn tls_to_a_plaintext_port_is_reported_as_such() {
    let cluster = Cluster::start(1, &[]);
    let builder = Client::builder(cluster.endpoints()).ca_pem(CA);
    let error = error_of(builder.options(patient(true)).connect()).await;
    assert_eq!(
        error.security(),
        Some(SecurityFailure::TlsNotOffered),
        "{error}"
    );
}

#[tokio::test]
async fn a_handshake_may_take_longer_than_the_connect_timeout() {
    let cluster = Cluster::start(1, &[]);
    let proxy = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let (slow, node) = (
        proxy.local_addr().expect("bound").to_string(),
        cluster.addr(1),
    );
    tokio::spawn(async move {
        while let Ok((mut near, _)) = proxy.accept().await {
            let mut far = TcpStream::connect(&node).await.expect("the node");
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(1300)).await;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
    // Only the node's late response shows that it has no TLS.
    let connector = Connector::builder().ca_pem(CA).build().expect("valid");
    let monitor = ClusterMonitor::new_with(connector.clone(), [&slow], NEVER);
    let client = Client::builder([slow])
        .connector(connector)
        .options(patient(true));
    let errors = tokio::join!(error_of(monitor.poll()), error_of(client.connect()));
    assert_eq!(
        (errors.0.code(), errors.1.code()),
        ("tls_not_offered", "tls_not_offered")
    );
}

#[test]
fn invalid_settings_are_refused_without_showing_a_secret() {
    let token = format!("catena_{}", "5e".repeat(32));
    let tls = || Connector::builder().ca_pem(CA);
    let truncated_key = "-----BEGIN PRIVATE KEY-----\n5e5e5e5e";
    for (builder, expected) in [
        (
            Connector::builder().token(&token),
            "never sent in plaintext",
        ),
        (
            Connector::builder().ca_pem("text"),
            "contains no certificate",
        ),
        (tls().token(&token[1..]), "expected one token"),
        (tls().token_file(&token), "cannot read the token file"),
        (
            tls().certificate_pem(CA, truncated_key),
            "truncated or corrupt",
        ),
        (tls().server_name("db1:7401"), "not a host name"),
    ] {
        let shown = format!(
            "{builder:?} {}",
            builder.clone().build().expect_err(expected)
        );
        assert!(
            shown.contains(expected) && !shown.contains("5e5e"),
            "{shown}"
        );
    }
    let connector = tls().token(&token).build().expect("valid");
    assert!(!format!("{connector:?}").contains("5e5e"));
}

/// A CA certificate whose key was discarded. It is indented, as pasted blocks often are.
const CA: &str = "
    -----BEGIN CERTIFICATE-----
    MIIBNDCB56ADAgECAhQ8qs2CHq4yFUgP0nMISDgzQZdz1DAFBgMrZXAwDzENMAsG
    A1UEAwwEdGVzdDAgFw0yNjEyMjYwNzA0MjZaGA8yMTI2MTIwMjA3MDQyNlowDzEN
    MAsGA1UEAwwEdGVzdDAqMAUGAytlcAMhAHSAwerrvkSfhfyfIoTiA/i/iJoGsnZA
    X86VoiGHC4IQo1MwUTAdBgNVHQ4EFgQUTlv2Nxo9mugD2E6pgzHYi2s2l4EwHwYD
    VR0jBBgwFoAUTlv2Nxo9mugD2E6pgzHYi2s2l4EwDwYDVR0TAQH/BAUwAwEB/zAF
    BgMrZXADQQBprfAOHmcGqrAhbUHjTHB+y0eEnrzUs2TiPnNm8ySqoPbjLo/7q6Pb
    hLFYim4eq5ukNivhgdUazgOaYrdvUQcF
    -----END CERTIFICATE-----
";

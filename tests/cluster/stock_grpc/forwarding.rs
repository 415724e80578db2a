//! The error of a forwarded call shows whether the call may have been sent.

use std::net::SocketAddr;
use std::time::Duration;

use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire::{self, kv_client::KvClient};
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use futures::future::join_all;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::harness::Cluster;

const KEY: &str = "a key that only this test sends";
/// More calls than could each wait out a connect timeout of one second before their deadline.
const WAITING_CALLS: usize = 100;

async fn put(mut kv: KvClient<Channel>) -> Result<(), Status> {
    let mut request = Request::new(wire::PutRequest {
        key: KEY.into(),
        ..Default::default()
    });
    request.set_timeout(WAIT_TIMEOUT);
    kv.put(request).await.map(drop)
}

#[track_caller]
fn assert_not_sent<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.expect_err("the head is down");
    let refusal = Refusal::from_status(&status);
    assert_eq!(
        (status.code(), refusal.reason, refusal.indefinite),
        (Code::Unavailable, Reason::NotReady, false),
        "{status}"
    );
    assert!(refusal.message.contains("cannot connect"), "{status}");
}

/// Stands in for a head that dies after it has received the write.
async fn close_after_the_write(listener: TcpListener) {
    while let Ok((mut socket, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut bytes = Vec::new();
            while socket.read_buf(&mut bytes).await.is_ok_and(|read| read > 0)
                && !bytes
                    .windows(KEY.len())
                    .any(|window| window == KEY.as_bytes())
            {}
        });
    }
}

#[test]
fn a_forward_is_definite_only_if_it_never_connected() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1"]);
    let head = cluster.with_role(1, "solo");
    let other = format!("http://{}", cluster.node(3 - head).addr);
    let head_addr: SocketAddr = cluster.node(head).addr.parse().expect("an address");
    cluster.kill(head);
    // The last thread of a killed process closes its sockets.
    wait_until("the head's port is closed", || {
        std::net::TcpStream::connect(head_addr).is_err()
    });
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let other = Channel::from_shared(other).expect("an address");
        let mut kv = KvClient::new(other.connect().await.expect("the node accepts"));

        // The connection is refused.
        assert_not_sent(put(kv.clone()).await);
        let (key, shard_id) = (bytes::Bytes::from(KEY), 1);
        macro_rules! call {
            ($method:ident, $request:ident { $($field:ident),* }) => {
                kv.$method(wire::$request { $($field,)* ..Default::default() }).await
            };
        }
        assert_not_sent(call!(get, GetRequest { key }));
        assert_not_sent(call!(open_session, OpenSessionRequest { shard_id }));
        assert_not_sent(call!(close_session, CloseSessionRequest { shard_id }));
        let every_key = true;
        assert_not_sent(call!(delete_range, DeleteRangeRequest { every_key }));
        let scan = call!(scan, ScanRequest {}).expect("the scan starts");
        assert_not_sent(scan.into_inner().message().await);
        let watch = call!(watch, WatchRequest {}).expect("the watch starts");
        assert_not_sent(watch.into_inner().message().await);

        // The connection times out, as with a dead host: Linux ignores it if the backlog is full.
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("an option");
        socket.bind(head_addr).expect("the head's port is free");
        let listener = socket.listen(0).expect("a listener");
        let filler = TcpStream::connect(head_addr).await.expect("one fits");
        let calls = (0..WAITING_CALLS).map(|_| put(kv.clone()));
        join_all(calls).await.into_iter().for_each(assert_not_sent);
        drop((filler, listener));

        // The connection breaks after the write was sent.
        // A child of another test holds a copy of the old socket between its fork and its exec.
        wait_until("the port is free", || {
            std::net::TcpStream::connect_timeout(&head_addr, Duration::from_secs(1))
                .is_err_and(|why| why.kind() == std::io::ErrorKind::ConnectionRefused)
        });
        let listener = TcpListener::bind(head_addr).await;
        tokio::spawn(close_after_the_write(listener.expect("the port is free")));
        let sent = async {
            loop {
                // The node repeats the last timeout for a moment.
                let status = put(kv.clone()).await.expect_err("the head is down");
                if !status.message().contains("cannot connect") {
                    return status;
                }
            }
        };
        let status = tokio::time::timeout(WAIT_TIMEOUT, sent).await;
        let status = status.expect("a write that was sent has another error");
        assert_eq!(status.code(), Code::Unknown, "{status}");
        assert!(Refusal::from_status(&status).indefinite, "{status}");
    });
}

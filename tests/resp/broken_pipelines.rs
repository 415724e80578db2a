//! The records of a pipeline whose connection breaks. The listener runs in the test's process, so that a
//! socket can fail at each of its writes.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll};

use catena_resp::{OpenAccess, Server, Store};
use futures::{StreamExt, stream};
use tokio::io::AsyncWrite;

use super::requeues::{assert_queue, job, push};
use crate::harness::wire::{Connection, Value, encode};
use crate::harness::{Cluster, contents};

/// An output that accepts nothing for this number of writes, and then fails.
struct BreaksAfter(usize);

impl AsyncWrite for BreaksAfter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        _: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Some(left) = self.0.checked_sub(1) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        self.0 = left;
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Sends each pipeline behind a read with a large reply, on a connection that breaks after the given
/// number of writes. Returns once their records are stored.
fn serve(cluster: &Cluster, pipelines: impl IntoIterator<Item = (usize, Vec<u8>)>) -> Connection {
    let addr = cluster.resp_addr(1);
    let mut other = Connection::open_when_serving(addr);
    other.run("SETRANGE large 100000 x").integer();
    let (runtime, client) = contents::connect(cluster);
    runtime.block_on(async {
        let store = Store::new(Box::new(move || {
            Box::pin(std::future::ready(Ok(client.clone())))
        }));
        let server = Server::new(store.clone(), addr);
        let connections = stream::iter(pipelines).map(|(writes, pipeline)| {
            let input = Cursor::new([&b"GET large\n"[..], &pipeline].concat());
            let socket = tokio::io::join(input, BreaksAfter(writes));
            server.serve(Box::new(socket), addr, Box::new(OpenAccess(store.clone())))
        });
        connections.buffer_unordered(20).count().await;
    });
    other
}

fn record(key: &str) -> Vec<u8> {
    encode(&["ZADD", key, "1", &job(key, 0)])
}

#[test]
#[ignore = "slow"]
fn each_record_is_stored_once_in_its_database_whichever_write_fails() {
    let (cluster, failures) = (Cluster::start_with_resp(1), 0..30);
    let jobs = [job("a", 0)];
    let pipeline = |no| {
        [
            &push(&format!("queue:{no}"), &jobs)[..],
            b"SELECT 3\nMULTI\n",
            &encode(&["ZADD", &format!("{no}:dead"), "1", &job("dead", 5000)]),
            b"ZREMRANGEBYRANK dead 0 -9\nEXEC\nEVAL return 0\nCLIENT ID\n",
            &encode(&["ECHO", &"e".repeat(100_000)]),
            &record(&format!("{no}:retry")),
            b"BRPOP empty 0\n",
            &push(&format!("queue:{no}"), &jobs),
        ]
        .concat()
    };
    let mut other = serve(&cluster, failures.clone().map(|no| (no, pipeline(no))));
    for (database, keys) in [(0, 1 + failures.len()), (3, 3 * failures.len())] {
        assert_eq!(other.run(&format!("SELECT {database}")), Value::ok());
        assert_eq!(other.run("DBSIZE").integer(), keys as i64, "{database}");
        for no in failures.clone() {
            assert_queue(&mut other, &format!("queue:{no}"), &jobs);
        }
    }
}

#[test]
#[ignore = "slow"]
fn each_part_of_a_requeue_is_stored_once_whichever_write_fails() {
    let (cluster, failures) = (Cluster::start_with_resp(1), 0..60);
    let jobs = [job("a", 1 << 20), job("b", 0)];
    let pipeline = |no| (no, push(&format!("queue:{no}"), &jobs));
    let mut other = serve(&cluster, failures.clone().map(pipeline));
    for no in failures {
        assert_queue(&mut other, &format!("queue:{no}"), &jobs);
    }
}

#[test]
#[ignore = "slow"]
fn only_records_of_a_known_user_and_database_are_executed_behind_a_failure() {
    let cluster = Cluster::start_with_resp(1);
    let pipelines = [
        "SELECT 0\nDEL large\nFLUSHALL\n",
        "MULTI\nSELECT 3\nEXEC\n",
        "SELECT 0\nMULTI\nSELECT 3\nEXEC\n",
        "SELECT 99\n",
        "AUTH default any\n",
        "HELLO 3\n",
        "RESET\n",
    ];
    let pipelines = (0..).zip(pipelines).map(|(no, before)| {
        let record = record(&format!("{no}:retry"));
        (0, [before.as_bytes(), &record].concat())
    });
    let mut other = serve(&cluster, pipelines);
    assert_eq!(other.run("KEYS *"), Value::bulks(&["0:retry", "large"]));
}

#[test]
#[ignore = "slow"]
fn no_failure_stores_a_record_that_an_intact_connection_would_not() {
    let cluster = Cluster::start_with_resp(1);
    let pipelines = [
        ("WATCH large\nAPPEND large x\nSELECT 0\nMULTI\n", "EXEC\n"),
        ("SELECT 0\nMULTI\n", ""),
        ("SELECT 0\nMULTI\n", "DISCARD\n"),
        ("SELECT 0\nMULTI\n", "NONE\nEXEC\n"),
        ("QUIT\n", ""),
        ("POST / HTTP/1.1\n", ""),
        ("*x\r\n", ""),
        ("SUBSCRIBE +sdown\n", ""),
    ];
    let pipelines = (0..).zip(pipelines).flat_map(|(no, (before, after))| {
        let record = record(&format!("{no}:retry"));
        let pipeline = [before.as_bytes(), &record, after.as_bytes()].concat();
        (0..10).map(move |writes| (writes, pipeline.clone()))
    });
    let mut other = serve(&cluster, pipelines);
    assert_eq!(other.run("KEYS *"), Value::bulks(&["large"]));
}

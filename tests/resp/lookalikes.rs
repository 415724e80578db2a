//! Programs whose keys and values resemble those of job libraries. They get what Redis gives them.

use std::io::Write;

use catena_testkit::wait_until;

use crate::harness::Cluster;
use crate::harness::wire::{Connection, encode};

/// Returns a chat message with the fields of a job of Sidekiq.
pub(super) fn message(no: usize, text_bytes: usize) -> String {
    let text = "t".repeat(text_bytes);
    format!(r#"{{"jid":"{no}@chat.example","created_at":1,"text":"{text}"}}"#)
}

/// Waits until a node has finished with every connection but `open` of them.
pub(super) fn wait_for_connections(cluster: &Cluster, node: u64, open: u32) {
    wait_until("the closed connections have ended", || {
        cluster.gauge(node, "catena_resp_connections") == f64::from(open)
    });
}

#[test]
fn a_push_is_stored_completely_or_not_at_all_and_a_delivered_element_never_returns() {
    let cluster = Cluster::start_with_resp(1);
    let open = || Connection::open_when_serving(cluster.resp_addr(1));
    let mut client = open();
    let mut push = vec!["RPUSH".to_owned(), "chat:queue:a".to_owned()];
    push.extend((0..3).map(|no| message(no, 1 << 20)));

    let mut dying = open();
    let encoded = encode(&push);
    let sent = dying.stream().write_all(&encoded[..encoded.len() - 9]);
    sent.expect("the socket is open");
    drop(dying);
    wait_for_connections(&cluster, 1, 1);
    push.push("x".repeat(5 << 20));
    client.call(&push).expect_error("ERR an argument exceeds");
    assert_eq!(client.run("LLEN chat:queue:a").integer(), 0);

    let largest = message(0, (4 << 20) - 1000);
    assert_eq!(client.call(&["LPUSH", "queue:b", &largest]).integer(), 1);

    for pop in ["BLPOP irq:queue:a 0", "LPOP irq:queue:a"] {
        client.run("RPUSH irq:queue:a order").integer();
        let mut consumer = open();
        consumer.run("HSET irq:worker:1 state idle").integer();
        assert!(!consumer.run(pop).is_nil());
        drop(consumer);
        wait_for_connections(&cluster, 1, 1);
        assert_eq!(client.run("LLEN irq:queue:a").integer(), 0, "{pop}");
    }
}

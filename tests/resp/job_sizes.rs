//! The size limit of new jobs, which leaves room for what their workers add.

use super::worker_outages::POLL;
use crate::harness::Cluster;
use crate::harness::wire::Connection;

const NEW: usize = 4_063_232;
const SCHEDULED: usize = 4_059_136;
const RETRY: usize = 4_128_768;

fn task(headers: &str, id: &str) -> String {
    let properties = format!(r#""correlation_id": "{id}", "reply_to": "", "delivery_tag": "a""#);
    format!(r#""body": "gASV", "headers": {{{headers}}}, "properties": {{{properties}}}"#)
}

fn job(id: &str, fields: &str) -> String {
    format!(r#""jid":"{id}","created_at":1,{fields}"#)
}

#[test]
#[ignore = "slow"]
fn a_new_job_is_refused_if_its_record_might_not_fit() {
    let cluster = Cluster::start_with_resp(1);
    let mut client = Connection::open_when_serving(cluster.resp_addr(1));
    let args = r#""args":[{"retry_count":1,"delivery_tag":"a"}]"#;
    client.call(&["LPUSH", "celery", &format!("{{{}}}", task("", "running"))]);
    client.run("BRPOP celery 0");
    client.call(&[
        "ZADD",
        "schedule",
        "1",
        &format!("{{{}}}", job("due", args)),
    ]);
    client.call(&["EVAL", POLL, "1", "schedule", "1"]);

    let first = r#""id": "a", "retries": 0, "own": {"a": 1, "redelivered": true}"#;
    let child = r#""id": "a", "retries": 0, "parent_id": "b""#;
    let retried = format!(r#"{args},"retry_count":0"#);
    // Without `ack_emulation`, a worker marks a returned task outside its headers.
    let returned = format!(r#"{}, "redelivered": true"#, task("", "a"));
    let result = r#""body": "", "headers": {}, "properties": {"delivery_tag": "a"}"#;
    let mut wrong = Vec::new();
    for (command, fields, bytes, is_limit) in [
        ("LPUSH celery", task(first, "a"), NEW, true),
        ("LPUSH celery", task(child, "a"), NEW, true),
        (
            "LPUSH celery",
            task(r#""a": 1, "retries": 1"#, "a"),
            RETRY,
            true,
        ),
        ("LPUSH celery", task("", "new"), NEW, true),
        ("LPUSH celery", task("", "running"), RETRY, true),
        (
            "LPUSH celery",
            task(r#""redelivered": true"#, "a"),
            RETRY,
            false,
        ),
        ("LPUSH queue:a small", job("a", args), NEW, true),
        ("LPUSH queue:a", job("a", &retried), RETRY, false),
        ("LPUSH queue:a", job("due", args), RETRY, false),
        ("ZADD app:schedule 1", job("a", args), SCHEDULED, true),
        ("ZADD dead 1", job("a", args), RETRY, false),
        ("LPUSH celery", returned, RETRY, false),
        ("LPUSH other", args.into(), RETRY, false),
        ("LPUSH other", result.into(), RETRY, false),
        ("LPUSH other", r#""jid":"user@host""#.into(), RETRY, false),
    ] {
        let replies = [bytes, bytes + 1].map(|bytes| {
            let job = format!("{{{fields}{}}}", " ".repeat(bytes - fields.len() - 2));
            client.call(&Vec::from_iter(command.split(' ').chain([&job[..]])))
        });
        if replies.map(|reply| reply.is_error("ERR the job exceeds")) != [false, is_limit] {
            wrong.push(format!("{command} {fields}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    let array = format!("[1, 2, null{}]", " ".repeat(NEW));
    assert_eq!(client.call(&["LPUSH", "arrays", &array]).integer(), 1);
    let lengths = ["celery", "queue:a", "other"].map(|key| client.call(&["LLEN", key]).integer());
    assert_eq!(lengths, [9, 6, 6]);
}

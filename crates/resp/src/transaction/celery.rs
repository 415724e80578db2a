//! The commands of Celery's workers at whose failure Celery drops a job, a part of it, or its result.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use memchr::{memchr, memmem};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Unit;
use super::bookkeeping::{contains, sets_ttl};
use crate::commands::Call;
use crate::reply::Reply;

const MESSAGE_START: &[u8] = br#"{"body": "#;
const RETRIES_HEADER: &[u8] = br#", "retries": "#;
const TAG_FIELD: &[u8] = br#", "delivery_tag": "#;
/// The Base64 of `{"task`, with which a body of protocol 1 starts if it is plain JSON.
const OBJECT_START: &[u8] = b"eyJ0YXNr";

fn pushed_message(call: &Call) -> Option<&[u8]> {
    let [_, _, message] = call.args() else {
        return None;
    };
    (message.starts_with(MESSAGE_START) && call.spec().name == "lpush").then_some(message)
}

/// Returns true for the push of a task that has run before, or that another task has started.
fn pushes_from_job(call: &Call) -> bool {
    pushed_message(call).is_some_and(|message| {
        // The task's own data is encoded or quoted, and the application's headers come later.
        let header = |name: &[u8]| message.get(memmem::find(message, name)? + name.len());
        matches!(header(RETRIES_HEADER), Some(b'1'..=b'9'))
            || matches!(header(br#", "parent_id": "#), Some(b'"'))
            || call.is_retry
    })
}

/// Also returns true for any other message of protocol 1, which does not tell who has sent it.
fn may_push_from_job(call: &Call) -> bool {
    pushes_from_job(call) || pushed_message(call).and_then(id_in_protocol_1).is_some()
}

/// Returns the task's ID in a message of Celery's protocol 1, which has no header for retries.
pub(crate) fn id_in_protocol_1(message: &[u8]) -> Option<&[u8]> {
    const NAME: &[u8] = br#""correlation_id": ""#;
    if !message.starts_with(MESSAGE_START) || memmem::find(message, RETRIES_HEADER).is_some() {
        return None;
    }
    let id = &message[memmem::rfind(message, NAME)? + NAME.len()..];
    Some(&id[..memchr(b'"', id)?])
}

/// Returns the count of retries in a message of protocol 1, unless it is pickled or compressed.
fn retries_in_body(message: &[u8]) -> Option<u64> {
    let encoded = message.strip_prefix(MESSAGE_START)?.strip_prefix(b"\"")?;
    let encoded = encoded.starts_with(OBJECT_START).then_some(encoded)?;
    let body = BASE64_STANDARD.decode(&encoded[..memchr(b'"', encoded)?]);
    let fields: serde_json::Value = serde_json::from_slice(&body.ok()?).ok()?;
    fields.get("retries")?.as_u64()
}

/// The envelope of a message. It is JSON whatever the protocol and the encoding of the body are.
#[derive(Deserialize)]
pub(super) struct Envelope<'a> {
    headers: Option<Headers>,
    #[serde(borrow)]
    properties: Properties<'a>,
    /// A worker without `ack_emulation` sets this instead of the header.
    redelivered: Option<IgnoredAny>,
}

impl<'a> Envelope<'a> {
    /// Parses the message of a task. Returns none for a result, whose receiver records nothing.
    pub(super) fn of_task(message: &'a [u8]) -> Option<Self> {
        let envelope: Self = serde_json::from_slice(message).ok()?;
        let has_name = envelope
            .headers
            .as_ref()
            .is_some_and(|all| all.task.is_some());
        (has_name || envelope.properties.reply_to.is_some()).then_some(envelope)
    }

    /// Returns true if a worker has returned the message to its queue.
    pub(super) fn is_redelivered(&self) -> bool {
        let headers = self.headers.as_ref();
        self.redelivered.is_some() || headers.is_some_and(|all| all.redelivered.is_some())
    }

    pub(super) fn has_retries(&self) -> bool {
        (self.headers.as_ref()).is_some_and(|headers| headers.retries > Some(0))
    }
}

#[derive(Deserialize)]
struct Headers {
    /// Protocol 2 requires this name.
    task: Option<IgnoredAny>,
    retries: Option<u64>,
    redelivered: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Properties<'a> {
    delivery_tag: &'a str,
    /// Celery sets it for the tasks of both protocols, and not for results.
    reply_to: Option<IgnoredAny>,
}

/// Returns the delivery tag of a popped task.
pub(crate) fn popped_celery_tag(reply: &Reply) -> Option<&[u8]> {
    if let Reply::Array(items) = reply
        && let [_, Reply::Bulk(message)] = &items[..]
    {
        return Some(
            Envelope::of_task(message)?
                .properties
                .delivery_tag
                .as_bytes(),
        );
    }
    None
}

/// Returns true for a row of Celery's result backend, which has the state of tasks and of chords.
fn is_result(row: &Bytes) -> bool {
    contains(row, b"celery-task-meta-") || contains(row, b"celery-taskset-meta-")
}

/// Returns true for a row that lists the queues of an exchange, or their lifetimes.
fn is_binding(row: &Bytes) -> bool {
    contains(row, b"_kombu.binding")
}

impl Unit {
    /// Marks the push of a retry in protocol 1.
    pub(super) fn mark_celery_retry(&mut self, was_popped: impl FnOnce(&Bytes, &[u8]) -> bool) {
        if let Some(call) = self.first_call_mut()
            && call.spec().name == "lpush"
            && let [_, row, message] = call.args()
            && let Some(id) = id_in_protocol_1(message)
        {
            call.is_retry = match retries_in_body(message) {
                Some(retries) => retries > 0,
                None => was_popped(row, id),
            };
        }
    }

    /// Returns true if the unit's data is the *output* of a running job: its retry, a task that it
    /// starts, such as the next one of a chain, or its result.
    pub(crate) fn is_job_output(&self) -> bool {
        self.first_row().is_some_and(is_result) || self.holds_output(pushes_from_job)
    }

    /// Returns true for a push that may be an output, but also a producer's.
    pub(crate) fn is_possible_output(&self) -> bool {
        self.holds_output(may_push_from_job) && !self.is_job_output()
    }

    /// Returns true for Celery's record of a job, its acknowledgment, or what may be an output.
    pub(super) fn holds_celery_job(&self) -> bool {
        self.changes_unacked() || self.holds_output(may_push_from_job)
    }

    /// Returns the delivery tag in the block with which Celery records a job.
    pub(crate) fn celery_record(&self) -> Option<&[u8]> {
        let index = self
            .first_call()
            .filter(|call| call.spec().name == "zadd")?;
        index
            .args()
            .last()
            .filter(|_| self.changes_unacked())
            .map(|tag| &tag[..])
    }

    /// Returns a push that may be an output, without the part that changes if it is sent again.
    pub(super) fn celery_push(&self) -> Option<&[u8]> {
        let message =
            pushed_message(self.first_call()?).filter(|_| self.holds_output(may_push_from_job))?;
        let tag = memmem::rfind(message, TAG_FIELD);
        Some(&message[..tag.unwrap_or(message.len())])
    }

    fn changes_unacked(&self) -> bool {
        let is_index = |row: &Bytes| row.ends_with(b"unacked_index");
        matches!(self, Self::Exec(_))
            && self.first_row().is_some_and(is_index)
            && self.is_repeatable()
    }

    fn holds_output(&self, is_push: fn(&Call) -> bool) -> bool {
        // These accompany a push or a result in its block.
        let adds_nothing = |unit: &Self| {
            matches!(unit, Self::Call(call) if sets_ttl(call) || call.spec().is_publish())
                || unit.is_read()
        };
        match self {
            Self::Call(call) => match call.spec().name {
                // Celery reads a result before it stores one, and stores an error as the job's failure.
                "get" | "set" | "setex" | "zadd" | "zrange" | "rpush" | "lrange" => {
                    call.rows().all(is_result)
                }
                _ => is_push(call),
            },
            Self::Exec(exec) => exec.units.split_first().is_some_and(|(first, rest)| {
                first.holds_output(is_push) && rest.iter().all(adds_nothing)
            }),
            // The scripts of a chord recognize a repetition.
            Self::Eval(_) => self.first_row().is_some_and(is_result),
            Self::Ready(_) => false,
        }
    }

    /// Returns true for the small writes at whose failure a worker exits when it starts or reconnects.
    pub(super) fn starts_celery_worker(&self) -> bool {
        let is_mutex = |row: &Bytes| row.ends_with(b"unacked_mutex");
        let is_own = |row: &Bytes| is_binding(row) || is_mutex(row);
        self.first_row().is_some_and(is_own) && self.rows().iter().all(is_own)
    }

    /// Returns true for the commands with which Celery declares a queue. They precede the first
    /// push of each process, and can safely run twice.
    pub(super) fn declares_queue(&self) -> bool {
        match self {
            Self::Call(call) => {
                matches!(call.spec().name, "sadd" | "smembers") && call.rows().all(is_binding)
            }
            Self::Exec(exec) if exec.units.is_empty() => false,
            Self::Exec(exec) => exec.units.iter().all(|unit| {
                matches!(unit, Self::Call(call) if call.spec().name == "llen")
                    || unit.declares_queue()
            }),
            Self::Eval(_) | Self::Ready(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Exec;
    use super::super::driver::unit;
    use super::*;
    use crate::commands::resolve;

    fn block(units: Vec<Unit>) -> Unit {
        Unit::Exec(Exec::new(units, Vec::new()))
    }

    fn push(retries: u8, parent: &str) -> Unit {
        let headers = format!(r#""id": 1, "retries": {retries}, "parent_id": {parent}"#);
        let own = r#""own": {"a": 1, "retries": 1, "parent_id": "x"}"#;
        lpush(format!(
            r#"{{"body": "", "headers": {{{headers}, {own}}}}}"#
        ))
    }

    fn lpush(message: String) -> Unit {
        let args = vec!["lpush".into(), "q".into(), message.into()];
        Unit::Call(Call::of_args(resolve(&args).expect("a command"), args))
    }

    #[test]
    fn a_push_from_a_job_is_recognized_by_celerys_own_headers() {
        assert!(push(1, "null").holds_job() && push(0, r#""id""#).holds_job());
        assert!(!push(0, "null").holds_job());
        assert!(block(vec![push(1, "null"), unit("PEXPIRE q 9")]).holds_job());
        assert!(!block(vec![push(1, "null"), unit("SET k v")]).holds_job());
    }

    #[test]
    fn a_retry_of_protocol_1_is_recognized_by_its_body_or_else_by_its_id() {
        for (body, id, is_retry) in [
            (r#"{"task": "t", "kwargs": {}, "retries": 2}"#, "new", true),
            (r#"{"task": {"retries": 2}, "retries": 0}"#, "popped", false),
            (r#"{"task": "t", "retries": 2"#, "new", false),
            ("pickled", "popped", true),
            ("pickled", "new", false),
        ] {
            let encoded = BASE64_STANDARD.encode(body);
            let push = lpush(format!(
                r#"{{"body": "{encoded}", "properties": {{"correlation_id": "{id}"}}}}"#
            ));
            for mut whole in [block(vec![push.clone(), unit("PEXPIRE q 9")]), push] {
                whole.mark_retry(|_, id| id == b"popped");
                assert_eq!(whole.is_job_output(), is_retry, "{body} {id}");
                assert_ne!(whole.is_possible_output(), is_retry, "{body} {id}");
                assert!(whole.holds_job() && whole.job_identity().is_some());
            }
        }
    }

    #[test]
    fn a_popped_task_is_recognized_by_its_envelope() {
        for (headers, properties, is_task) in [
            (r#"{"task":"t"}"#, r#""priority":0"#, true),
            ("null", r#""reply_to": """#, true),
            ("{}", r#""correlation_id": "b""#, false),
        ] {
            let properties = format!(r#""properties":{{"delivery_tag":"a",{properties}}}"#);
            let message = format!(r#"{{{properties},"headers":{headers},"body":"gASV"}}"#);
            let reply = Reply::Array(vec![Reply::text("queue"), Reply::Bulk(message.into())]);
            let expected = is_task.then_some(&b"a"[..]);
            assert_eq!(popped_celery_tag(&reply), expected, "{properties}");
        }
    }

    #[test]
    fn only_a_record_and_the_overdue_push_of_a_job_are_urgent() {
        let record = block(vec![
            unit("ZADD unacked_index 1 a"),
            unit("HSET unacked a job"),
        ]);
        let unknown = r#"{"body": "gASV", "properties": {"correlation_id": "a"}}"#;
        for (mut whole, expected) in [
            (record, [true, true]),
            (push(1, "null"), [false, true]),
            (
                block(vec![push(1, "null"), unit("PEXPIRE q 9")]),
                [false, true],
            ),
            (lpush(unknown.into()), [false, false]),
        ] {
            let at_first = whole.is_urgent();
            whole.mark_overdue();
            assert_eq!([at_first, whole.is_urgent()], expected, "{whole:?}");
        }
    }

    #[test]
    fn a_job_keeps_its_identity_when_it_is_sent_again() {
        let identity = |unit: Unit| unit.job_identity().map(<[u8]>::to_vec);
        let retry = |body: &str, tag: u8| {
            lpush(format!(
                r#"{{"body": "{body}", "retries": 1, "delivery_tag": {tag}}}"#
            ))
        };
        let first = identity(retry("a", 1));
        assert!(first.is_some());
        assert_eq!(identity(retry("a", 2)), first);
        assert_eq!(
            identity(block(vec![retry("a", 3), unit("PEXPIRE q 9")])),
            first
        );
        assert_ne!(identity(retry("b", 1)), first);
        assert_eq!(identity(push(0, "null")), None);
        for (lines, tag) in [
            ("ZADD unacked_index 1 a;HSET unacked a job", Some(b"a")),
            ("ZREM unacked_index a;HDEL unacked a", None),
            ("SETEX celery-task-meta-a 9 v", None),
        ] {
            let whole = block(lines.split(';').map(unit).collect());
            assert_eq!(identity(whole), tag.map(Vec::from), "{lines}");
        }
    }

    #[test]
    fn other_blocks_are_recognized_by_their_keys() {
        for (lines, holds_job, declares_queue) in [
            (
                "ZADD app:unacked_index 1 a;HSET app:unacked a job",
                true,
                false,
            ),
            (
                "SETEX celery-task-meta-a 9 v;PUBLISH celery-task-meta-a v",
                true,
                false,
            ),
            ("SET celery-taskset-meta-a.s 2", true, false),
            ("GET celery-task-meta-a", true, false),
            ("LRANGE celery-taskset-meta-a.j 0 1", true, false),
            ("RPUSH celery-taskset-meta-a.j v", true, false),
            ("INCR celery-taskset-meta-a.t", false, false),
            ("SETEX a 9 v;PUBLISH a v", false, false),
            ("ZADD unacked_index 1 a;INCR n", false, false),
            ("ZADD rq:scheduled 1 a;HSET rq:job:a b c", false, false),
            ("LLEN q;LLEN q3", false, true),
            ("SMEMBERS _kombu.binding.q", false, true),
            ("SADD _kombu.binding.q a;LPUSH q job", false, false),
            ("SADD set a", false, false),
        ] {
            let whole = block(lines.split(';').map(unit).collect());
            assert_eq!(whole.holds_job(), holds_job, "{lines}");
            assert_eq!(whole.declares_queue(), declares_queue, "{lines}");
            assert_eq!(
                whole.starts_celery_worker(),
                lines.starts_with("SMEMBERS"),
                "{lines}"
            );
        }
    }
}

//! The `resp-queue` workload: pushes, blocking pops and blocking moves through all nodes.
//!
//! Clients pop the items of three queues, and move those of a fourth to a target list. They alternate
//! between filling and draining, so that a queue is sometimes too large for its header, and
//! sometimes has waiting clients. [`crate::check::queue`] checks the history.
//!
//! The keys, items and commands resemble those of job libraries, which must make no difference.

use std::sync::Arc;

use bytes::Bytes;

use super::client::RespClient;
use super::connection::Reply;
use super::request::{Request, command, name_of, read};
use crate::check::operation::{Op, Outcome, Response};
use crate::check::queue::{Action, Record};
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// The padding of an item, so that a few dozen need rows of their own.
const PADDING_BYTES: usize = 400;
/// The number of items in a large push, and the padding of each. Together they exceed 1 MiB.
const LARGE_PUSH_ITEMS: usize = 20;
const LARGE_PADDING_BYTES: usize = 60_000;
/// The number of a client's rounds from one large push to the next. Every second one breaks off.
const LARGE_PUSH_ROUNDS: u64 = 100;
/// About one in this many other pushes has several items.
const SEVERAL_ITEMS_ONE_IN: u64 = 16;
/// About one in this many takes has a connection of its own, which closes after the reply.
const OWN_CONNECTION_ONE_IN: u64 = 4;
/// The text that precedes an item's ID in its element.
const ID_PREFIX: &str = "item-";
/// The length of a cycle, in seconds. The queues grow during its first one.
const CYCLE_SECONDS: u64 = 3;
/// The timeout of a blocking command, in seconds. It is short because all clients may be waiting.
const TIMEOUT: &str = "0.1";
/// Items in one read of the target list. Even large ones fit into a reply.
const PAGE_ITEMS: usize = 500;

/// The library that a queue's clients imitate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Library {
    Sidekiq,
    Celery,
    Rq,
}

impl Library {
    /// Returns the names of the commands that push and pop.
    const fn commands(self) -> (&'static str, &'static str) {
        match self {
            Self::Celery => ("LPUSH", "BRPOP"),
            Self::Sidekiq | Self::Rq => ("RPUSH", "BLPOP"),
        }
    }

    fn element(self, id: &str, padding_bytes: usize) -> Bytes {
        let (id, padding) = (format!("{ID_PREFIX}{id}"), "x".repeat(padding_bytes));
        Bytes::from(match self {
            Self::Sidekiq => {
                format!(r#"{{"class":"Mail","jid":"{id}","created_at":1,"args":["{padding}"]}}"#)
            }
            Self::Celery => {
                let headers = r#""headers": {"task": "mail", "retries": 1}"#;
                let properties =
                    format!(r#""properties": {{"reply_to": "", "delivery_tag": "{id}"}}"#);
                format!(r#"{{"body": "{padding}", {headers}, {properties}}}"#)
            }
            Self::Rq => format!("{id}-{padding}"),
        })
    }
}

struct Queue {
    library: Library,
    row: Bytes,
    /// The row of the list to which items are moved, unless they are popped.
    target: Option<Bytes>,
    /// The row of the hash that a worker writes on a new connection, before it pops.
    registration: Option<Bytes>,
}

/// Returns a segment's queues. A split may separate a queue from its target.
fn queues(keys: &Keys) -> [Queue; 4] {
    let row = |name: &str| Bytes::from(format!("{}{name}", keys.prefix()));
    [
        (Library::Sidekiq, "queue:default", None),
        (Library::Sidekiq, "queue:moved", Some("queue:working")),
        (Library::Celery, "celery", None),
        (Library::Rq, "rq:queue:default", None),
    ]
    .map(|(library, name, target)| Queue {
        library,
        row: row(name),
        target: target.map(row),
        registration: (library == Library::Rq).then(|| row("rq:worker:1")),
    })
}

/// Pushes and takes items until the segment ends.
pub(in crate::live::load) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    let (mut client, queues) = (RespClient::new(&mut worker), queues(&keys));
    let mut round = 0_u64;
    while client.should_continue().await {
        let is_filling = (now_ns(&client) / 1_000_000_000).is_multiple_of(CYCLE_SECONDS);
        let rng = &mut client.worker.rng;
        let queue = &queues[rng.index(queues.len())];
        if round.is_multiple_of(2 * LARGE_PUSH_ROUNDS) {
            queue
                .push(&mut client, LARGE_PUSH_ITEMS, LARGE_PADDING_BYTES)
                .await;
        } else if round.is_multiple_of(LARGE_PUSH_ROUNDS) {
            queue.break_off_push(&mut client).await;
        } else if rng.one_in(4) != is_filling {
            let count = if rng.one_in(SEVERAL_ITEMS_ONE_IN) {
                2 + rng.index(3)
            } else {
                1
            };
            queue.push(&mut client, count, PADDING_BYTES).await;
        } else if rng.one_in(OWN_CONNECTION_ONE_IN) {
            queue.take_on_own_connection(&mut client).await;
        } else {
            queue.take(&mut client).await;
        }
        round += 1;
    }
}

/// Drains the queues, and reads and deletes the target list, retrying until that succeeds.
pub(in crate::live::load) async fn finish(worker: &mut Worker, keys: &Keys) {
    let mut client = RespClient::new(worker);
    for queue in queues(keys) {
        while queue.take(&mut client).await != read(None) {
            client.worker.pause().await;
        }
        let Some(target) = &queue.target else {
            continue;
        };
        let (began, mut moved) = (now_ns(&client), Vec::new());
        loop {
            let indexes = [0, PAGE_ITEMS - 1].map(|index| (moved.len() + index).to_string().into());
            let outcome = send(&mut client, "LRANGE", target, &indexes).await;
            match (items(&outcome), &outcome) {
                (page, _) if !page.is_empty() => moved.extend(page),
                (_, Outcome::Ok(_)) => {
                    break queue.record(&client, Action::Moved(moved), began, &outcome);
                }
                _ => client.worker.pause().await,
            }
        }
        // Its large items would otherwise fill the disks in a long run.
        while !matches!(send(&mut client, "DEL", target, &[]).await, Outcome::Ok(_)) {
            client.worker.pause().await;
        }
    }
}

impl Queue {
    /// Returns the IDs and the elements of `count` new items.
    fn new_items(
        &self,
        worker: &mut Worker,
        count: usize,
        padding_bytes: usize,
    ) -> (Vec<String>, Vec<Bytes>) {
        let item = |_| {
            let id = String::from_utf8_lossy(&worker.fresh_value()).into_owned();
            let element = self.library.element(&id, padding_bytes);
            (id, element)
        };
        (0..count).map(item).unzip()
    }

    async fn push(&self, client: &mut RespClient<'_>, count: usize, padding_bytes: usize) {
        let (ids, elements) = self.new_items(client.worker, count, padding_bytes);
        let ((name, _), began) = (self.library.commands(), now_ns(client));
        let outcome = send(client, name, &self.row, &elements).await;
        self.record(client, Action::Push(ids), began, &outcome);
    }

    /// Sends a large push without its end. It is not recorded, so the checker objects to its items.
    async fn break_off_push(&self, client: &mut RespClient<'_>) {
        let (_, elements) = self.new_items(client.worker, LARGE_PUSH_ITEMS, LARGE_PADDING_BYTES);
        let (name, _) = self.library.commands();
        let arguments = std::iter::once(name_of(&self.row)).chain(elements);
        client.break_off(&command(name, arguments)).await;
    }

    async fn take_on_own_connection(&self, client: &mut RespClient<'_>) {
        client.disconnect();
        if let Some(row) = &self.registration {
            send(client, "HSET", row, &["state".into(), "idle".into()]).await;
        }
        self.take(client).await;
        client.disconnect();
    }

    async fn take(&self, client: &mut RespClient<'_>) -> Outcome {
        let (name, arguments) = match &self.target {
            None => (self.library.commands().1, vec![TIMEOUT.into()]),
            Some(target) => (
                "BLMOVE",
                vec![
                    name_of(target),
                    "LEFT".into(),
                    "RIGHT".into(),
                    TIMEOUT.into(),
                ],
            ),
        };
        let began = now_ns(client);
        let outcome = send(client, name, &self.row, &arguments).await;
        self.record(client, Action::Take(items(&outcome).pop()), began, &outcome);
        outcome
    }

    /// Records a request unless it has failed, so that the checker objects to any effect of those.
    fn record(&self, client: &RespClient<'_>, action: Action, began: u64, outcome: &Outcome) {
        let ended = match outcome {
            Outcome::Ok(_) => Some(now_ns(client)),
            Outcome::Unknown => None,
            Outcome::Failed => return,
        };
        let queue = String::from_utf8_lossy(&self.row).into_owned();
        let record = Record {
            queue,
            action,
            began,
            ended,
        };
        client.worker.shared().recorder.line(&record.to_line());
    }
}

fn now_ns(client: &RespClient<'_>) -> u64 {
    client.worker.shared().recorder.now_ns()
}

/// Sends a command. The outcome's value has the IDs in the reply, separated by spaces.
async fn send(
    client: &mut RespClient<'_>,
    name: &'static str,
    row: &Bytes,
    arguments: &[Bytes],
) -> Outcome {
    let request = Request {
        name,
        key: row.clone(),
        // The operation only makes the statistics count a write.
        op: Op::Put {
            value: Bytes::new(),
        },
        commands: vec![command(name, [&[name_of(row)], arguments].concat())],
        decode: match name {
            "HSET" | "DEL" => |reply| matches!(reply, Reply::Integer(0 | 1)).then(|| read(None)),
            _ => |reply| match reply {
                Reply::Null | Reply::Integer(1..) => Some(read(None)),
                reply => Some(read(Some(ids(reply)?.into()))),
            },
        },
    };
    client.invoke_unrecorded(request).await
}

/// Returns the IDs of a reply's items, separated by spaces. A string without an ID stands for itself.
fn ids(reply: &Reply) -> Option<String> {
    match reply {
        Reply::Bulk(value) => {
            let text = String::from_utf8_lossy(value);
            let id = match text.split_once(ID_PREFIX) {
                Some((_, rest)) => rest.split(['"', '-']).next()?,
                None => &text,
            };
            Some(id.to_owned())
        }
        Reply::Array(parts) => Some(parts.iter().map(ids).collect::<Option<Vec<_>>>()?.join(" ")),
        _ => None,
    }
}

fn items(outcome: &Outcome) -> Vec<String> {
    let Outcome::Ok(Response::Read {
        value: Some(value), ..
    }) = outcome
    else {
        return Vec::new();
    };
    String::from_utf8_lossy(value)
        .split_whitespace()
        .map(String::from)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_element_of_each_library_carries_its_id() {
        for library in [Library::Sidekiq, Library::Celery, Library::Rq] {
            let element = library.element("3.17", PADDING_BYTES);
            let is_json = serde_json::from_slice::<serde_json::Value>(&element).is_ok();
            assert_eq!(is_json, library != Library::Rq, "{element:?}");
            assert_eq!(ids(&Reply::Bulk(element)).as_deref(), Some("3.17"));
        }
    }
}

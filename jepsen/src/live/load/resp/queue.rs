//! The `resp-queue` workload: pushes, blocking pops and blocking moves through all nodes.
//!
//! Clients pop the items of one queue, and move those of another to a target list. They alternate
//! between filling and draining, so that a queue is sometimes too large for its header, and
//! sometimes has waiting clients. [`crate::check::queue`] checks the history.

use std::sync::Arc;

use bytes::Bytes;

use super::client::RespClient;
use super::connection::Reply;
use super::request::{Request, command, name_of, read};
use crate::check::operation::{Op, Outcome, Response};
use crate::check::queue::{Action, Record};
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// The size to which spaces pad an item, so that a few dozen need rows of their own.
const ITEM_BYTES: usize = 400;
/// The length of a cycle, in seconds. The queues grow during its first one.
const CYCLE_SECONDS: u64 = 3;
/// The timeout of a blocking command, in seconds. It is short because all clients may be waiting.
const TIMEOUT: &str = "0.1";
/// Items in one read of the target list.
const PAGE_ITEMS: usize = 1000;

struct Queue {
    row: Bytes,
    /// The row of the list to which items are moved, unless they are popped.
    target: Option<Bytes>,
}

/// Returns a segment's queues. A split may separate a queue from its target.
fn queues(keys: &Keys) -> [Queue; 2] {
    let row = |number: u32| Bytes::from(format!("{}{number:04}", keys.prefix()));
    [(0, None), (1, Some(2))].map(|(number, target)| Queue {
        row: row(number),
        target: target.map(row),
    })
}

/// Pushes and takes items until the segment ends.
pub(in crate::live::load) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    let (mut client, queues) = (RespClient::new(&mut worker), queues(&keys));
    while client.should_continue().await {
        let is_filling = (now_ns(&client) / 1_000_000_000).is_multiple_of(CYCLE_SECONDS);
        let rng = &mut client.worker.rng;
        let queue = &queues[rng.index(queues.len())];
        if rng.one_in(4) == is_filling {
            queue.take(&mut client).await;
        } else {
            queue.push(&mut client).await;
        }
    }
}

/// Drains the queues and reads the target list, retrying until that succeeds.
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
    }
}

impl Queue {
    async fn push(&self, client: &mut RespClient<'_>) {
        let item = String::from_utf8_lossy(&client.worker.fresh_value()).into_owned();
        let (began, padded) = (now_ns(client), format!("{item:ITEM_BYTES$}"));
        let outcome = send(client, "RPUSH", &self.row, &[padded.into()]).await;
        self.record(client, Action::Push(item), began, &outcome);
    }

    async fn take(&self, client: &mut RespClient<'_>) -> Outcome {
        let (name, arguments) = match &self.target {
            None => ("BLPOP", vec![TIMEOUT.into()]),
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

/// Sends a command. The outcome's value has the strings of the reply, separated by spaces.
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
        decode: |reply| match reply {
            Reply::Null | Reply::Integer(1..) => Some(read(None)),
            reply => Some(read(Some(strings(reply)?.into()))),
        },
    };
    client.invoke_unrecorded(request).await
}

fn strings(reply: &Reply) -> Option<Vec<u8>> {
    match reply {
        Reply::Bulk(value) => Some(value.to_vec()),
        Reply::Array(parts) => Some(
            parts
                .iter()
                .map(strings)
                .collect::<Option<Vec<_>>>()?
                .join(&b' '),
        ),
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

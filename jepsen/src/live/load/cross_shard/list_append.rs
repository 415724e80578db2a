//! Transactions that append to lists in several shards and read them, as one batch or with
//! `transact`. A list is a value whose elements each end with a comma.

use bytes::Bytes;
use catena_client::{Batch, Client, Error};
use serde_json::{Value, json};

use super::{Layout, mark_if_unknown, measure, next_client, text};
use crate::check::list_append::format::OPERATION;
use crate::check::list_append::transactions::Status;
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// Number of lists in use at a time.
pub(in crate::live::load) const ACTIVE_KEYS: u32 = 8;
/// Operations per list before it is replaced, which keeps reads short.
pub(in crate::live::load) const USES_MAX: u32 = 48;
/// Maximum number of operations in a transaction.
const STEPS_MAX: u64 = 4;
/// Number of lists in each of the final transactions.
const FINAL_KEYS: usize = 16;

/// An append of `element`, or a read if there is none.
#[derive(Clone, Debug)]
struct Step {
    key: String,
    element: Option<String>,
}

/// The value of each read in order, or `None` if a retried batch returned no rows.
type Lists = Option<Vec<Bytes>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Batch,
    Transact,
}

/// Returns the key of the list that [`Keys`] calls `drawn`. Consecutive lists are in different lanes.
fn place(layout: Layout, drawn: &[u8]) -> String {
    let drawn = text(drawn);
    let name = drawn.rsplit('/').next().unwrap_or_default();
    layout.key(name.parse().unwrap_or(0), name)
}

/// Runs one random transaction.
pub(super) async fn step(worker: &mut Worker, client: &Client, layout: Layout, keys: &Keys) {
    let mut steps = Vec::new();
    for _ in 0..=worker.rng.below(STEPS_MAX) {
        let key = place(layout, &keys.draw(&mut worker.rng));
        let element = worker.rng.one_in(2).then(|| text(&worker.fresh_value()));
        steps.push(Step { key, element });
    }
    let method = if worker.rng.one_in(2) {
        Method::Batch
    } else {
        Method::Transact
    };
    if method == Method::Batch {
        // A batch reads before it writes, and changes each key once.
        steps.sort_by_key(|step| (step.element.is_some(), step.key.clone()));
        steps.dedup_by(|a, b| a.key == b.key && a.element.is_some() == b.element.is_some());
    }
    execute(worker, client, method, &steps).await;
}

/// Reads every list and appends to it. Returns their keys.
pub(super) async fn finish(worker: &mut Worker, layout: Layout, drawn: &[Bytes]) -> Vec<String> {
    let keys: Vec<String> = drawn.iter().map(|key| place(layout, key)).collect();
    for chunk in keys.chunks(FINAL_KEYS) {
        loop {
            let client = next_client(worker).await;
            let mut steps = Vec::new();
            for element in [None, Some(text(&worker.fresh_value()))] {
                steps.extend(chunk.iter().map(|key| Step {
                    key: key.clone(),
                    element: element.clone(),
                }));
            }
            if execute(worker, &client, Method::Batch, &steps).await {
                break;
            }
        }
    }
    keys
}

/// Runs and records a transaction. Returns true if it committed and returned its reads.
async fn execute(worker: &Worker, client: &Client, method: Method, steps: &[Step]) -> bool {
    let record = |kind: &str, mut event: Value| {
        let recorder = &worker.shared().recorder;
        (event["type"], event["op"]) = (kind.into(), OPERATION.into());
        (event["process"], event["time"]) = (worker.process.get().into(), recorder.now_ns().into());
        recorder.line(&event.to_string());
    };
    let planned = to_json(steps, std::iter::repeat(Value::Null));
    let name = match method {
        Method::Batch => "batch",
        Method::Transact => "transact",
    };
    record("invoke", json!({ "value": planned, "method": name }));
    let written = || steps.iter().filter(|step| step.element.is_some());
    let request = async {
        match method {
            Method::Batch => Box::pin(as_batch(client, steps)).await,
            Method::Transact => Box::pin(as_transaction(client, steps)).await,
        }
    };
    let result = measure(worker, written().count() == 0, request).await;
    mark_if_unknown(worker, &result, written().map(|step| &step.key));
    let (status, event) = match &result {
        Ok(lists) => {
            let lists = lists.iter().flatten();
            let lists = lists.map(|list| text(list).split_terminator(',').collect());
            (Status::Ok, json!({ "value": to_json(steps, lists) }))
        }
        Err(Error::Failed(why)) => (Status::Failed, json!({ "error": why.to_string() })),
        Err(Error::Unknown(why)) => (Status::Unknown, json!({ "error": why.to_string() })),
    };
    record(status.event_type(), event);
    matches!(result, Ok(Some(_)))
}

/// Returns the `value` of an event. It omits the reads for which `lists` has no result.
fn to_json(steps: &[Step], mut lists: impl Iterator<Item = Value>) -> Value {
    let step = |Step { key, element }: &Step| match element {
        Some(element) => Some(json!(["append", key, element])),
        None => lists.next().map(|list| json!(["r", key, list])),
    };
    steps.iter().filter_map(step).collect()
}

async fn as_batch(client: &Client, steps: &[Step]) -> Result<Lists, Error> {
    let add = |batch: Batch, Step { key, element }: Step| match element {
        Some(element) => batch.append(key, element + ","),
        None => batch.read(key),
    };
    let batch = steps.iter().cloned().fold(Batch::new(), add);
    let rows = client.batch(batch).await?.rows;
    Ok(rows.map(|rows| {
        let lists = rows.into_iter().map(|row| row.map(|row| row.value));
        lists.map(Option::unwrap_or_default).collect()
    }))
}

async fn as_transaction(client: &Client, steps: &[Step]) -> Result<Lists, Error> {
    let committed = client.transact(|transaction| {
        let steps = steps.to_vec();
        async move {
            let mut lists = Vec::new();
            for Step { key, element } in steps {
                let row = transaction.get(key.clone()).await?;
                let list = row.map(|row| row.value).unwrap_or_default();
                match element {
                    Some(element) => transaction.put(key, format!("{}{element},", text(&list))),
                    None => lists.push(list),
                }
            }
            Ok(Some(lists))
        }
    });
    committed.await
}

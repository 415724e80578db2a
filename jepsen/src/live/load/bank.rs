//! The bank workload. Each transfer between accounts is an atomic batch, so every consistent read
//! must show the same total.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: measures the latency of batches"
)]

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use catena_client::{Batch, BatchOutcome, Error, ScanRange};

use super::keys::Keys;
use super::scan::scan;
use super::worker::{Worker, condition};
use crate::check::history::BatchCompletion;
use crate::check::json_batch::{batch_end_line, batch_invoke_line};
use crate::check::operation::{Expect, Op, Outcome, Response};
use crate::live::timeline::OpOutcome;

/// Number of banks in use at a time.
pub(super) const ACTIVE_KEYS: u32 = 2;
/// Requests per bank before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 250;
/// The accounts of each bank.
const ACCOUNTS: [&str; 4] = ["a", "b", "c", "d"];
/// The initial balance of each account.
const INITIAL_BALANCE: &str = "100";

/// Returns the keys of a bank's accounts.
pub(super) fn accounts(bank: &Bytes) -> impl Iterator<Item = Bytes> + '_ {
    ACCOUNTS.iter().map(|account| account_of(bank, account))
}

fn account_of(bank: &Bytes, account: &str) -> Bytes {
    [bank, &b"/"[..], account.as_bytes()].concat().into()
}

/// Transfers money and scans all accounts until the segment ends.
pub(super) async fn run(mut worker: Worker, banks: Arc<Keys>) {
    while worker.should_continue().await {
        let bank = banks.draw(&mut worker.rng);
        if worker.rng.one_in(4) {
            let range = ScanRange::prefix([&bank[..], b"/"].concat());
            let began = Instant::now();
            let done = scan(&mut worker, range).await;
            let took = began.elapsed();
            worker.shared().timeline.record_operation(true, done, took);
        } else {
            transfer(&mut worker, &bank).await;
        }
    }
}

/// Transfers an amount between two accounts, or creates the accounts if they do not exist.
async fn transfer(worker: &mut Worker, bank: &Bytes) {
    let from = worker.rng.index(ACCOUNTS.len());
    let to = (from + 1 + worker.rng.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
    let [from, to] = [from, to].map(|at| account_of(bank, ACCOUNTS[at]));
    let by = 1 + i64::try_from(worker.rng.below(20)).unwrap_or(0);
    let read = worker.invoke(from.clone(), Op::Get).await;
    let Outcome::Ok(Response::Read { value, version }) = read else {
        return;
    };
    let balance = value.and_then(|value| std::str::from_utf8(&value).ok()?.parse::<i64>().ok());
    let changes = match (balance, version) {
        (Some(balance), Some(version)) if worker.rng.one_in(2) => vec![
            (from, put(Expect::Version(version), balance - by)),
            (to, Op::Incr { by }),
        ],
        (Some(_), _) => vec![(from, Op::Incr { by: -by }), (to, Op::Incr { by })],
        (None, _) => {
            let open = |account| {
                let value = INITIAL_BALANCE.into();
                let expect = Expect::Absent;
                (account, Op::Cas { expect, value })
            };
            accounts(bank).map(open).collect()
        }
    };
    batch(worker, &changes).await;
}

fn put(expect: Expect, balance: i64) -> Op {
    let value = balance.to_string().into();
    Op::Cas { expect, value }
}

async fn batch(worker: &mut Worker, changes: &[(Bytes, Op)]) {
    let Some(client) = worker.client().await else {
        return;
    };
    let shared = worker.shared();
    let call = batch_invoke_line(worker.process, changes, Some(shared.recorder.now_ns()));
    shared.recorder.line(&call);
    let began = Instant::now();
    let response = client.batch(to_batch(changes)).await;
    let (end, why) = match response.map(|response| response.done) {
        Ok(BatchOutcome::Written(done) | BatchOutcome::Otherwise { written: done, .. }) => {
            (BatchCompletion::Written(Some(done.version)), None)
        }
        Ok(BatchOutcome::Mismatch {
            condition, actual, ..
        }) => {
            // The condition's index counts only the conditional changes.
            let conditional = |(_, (_, op)): &(usize, &(Bytes, Op))| matches!(op, Op::Cas { .. });
            let which = changes
                .iter()
                .enumerate()
                .filter(conditional)
                .nth(condition);
            (
                BatchCompletion::Mismatch(which.map(|(at, _)| at), actual),
                None,
            )
        }
        Err(Error::Failed(why)) => (BatchCompletion::Failed, Some(why.to_string())),
        Err(Error::Unknown(why)) => (BatchCompletion::Unknown, Some(why.to_string())),
    };
    let now = Some(shared.recorder.now_ns());
    let line = batch_end_line(worker.process, end, why.as_deref(), now);
    shared.recorder.line(&line);
    let done = match end {
        BatchCompletion::Written(_) | BatchCompletion::Mismatch(..) => OpOutcome::Ok,
        BatchCompletion::Failed => OpOutcome::Failed,
        BatchCompletion::Unknown => {
            let keys = changes.iter().map(|(key, _)| key.clone());
            shared.uncertain.lock().extend(keys);
            OpOutcome::Unknown
        }
    };
    shared
        .timeline
        .record_operation(false, done, began.elapsed());
}

/// Converts the changes to an SDK batch.
fn to_batch(changes: &[(Bytes, Op)]) -> Batch {
    let add = |batch: Batch, (key, op): &(Bytes, Op)| match op {
        Op::Cas { expect, value } => batch
            .expect(key.clone(), condition(expect))
            .put(key.clone(), value.clone()),
        Op::Incr { by } => batch.increment(key.clone(), *by),
        // Transfers use no other operations.
        _ => batch,
    };
    changes.iter().fold(Batch::new().within_one_shard(), add)
}

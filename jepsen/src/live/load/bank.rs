//! Money between the accounts of a bank: each transfer is a batch, and no consistent read may show another total.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: measures how long a batch takes"
)]

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use catena_client::{Batch, BatchOutcome, Error, ScanRange};

use super::keys::Keys;
use super::scan::scan;
use super::worker::{Worker, condition};
use crate::check::history::BatchOutcome;
use crate::check::json_batch::{batch_end_line, batch_invoke_line};
use crate::check::operation::{Expect, Op, Outcome, Response};
use crate::live::timeline::OpOutcome;

/// Banks that are open at a time.
pub(super) const SLOTS: u32 = 2;
/// Transfers before a bank is closed.
pub(super) const USES_MAX: u32 = 250;
/// Accounts of each bank.
const ACCOUNTS: [&str; 4] = ["a", "b", "c", "d"];
/// What is in each of them at first.
const FIRST: &str = "100";

/// The accounts of a bank.
pub(super) fn accounts(bank: &Bytes) -> impl Iterator<Item = Bytes> + '_ {
    ACCOUNTS.iter().map(|account| account_of(bank, account))
}

fn account_of(bank: &Bytes, account: &str) -> Bytes {
    [bank, &b"/"[..], account.as_bytes()].concat().into()
}

/// Moves money and looks at all accounts until the chapter ends.
pub(super) async fn run(mut worker: Worker, banks: Arc<Keys>) {
    while worker.goes_on().await {
        let bank = banks.draw(&mut worker.rng);
        if worker.rng.one_in(4) {
            let range = ScanRange::prefix([&bank[..], b"/"].concat());
            let began = Instant::now();
            let done = scan(&mut worker, range).await;
            let took = began.elapsed();
            worker.circle().timeline.record_operation(true, done, took);
        } else {
            transfer(&mut worker, &bank).await;
        }
    }
}

/// Moves an amount from one account to another, or opens the bank.
async fn transfer(worker: &mut Worker, bank: &Bytes) {
    let from = worker.rng.index(ACCOUNTS.len());
    let to = (from + 1 + worker.rng.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
    let [from, to] = [from, to].map(|at| account_of(bank, ACCOUNTS[at]));
    let by = 1 + i64::try_from(worker.rng.below(20)).unwrap_or(0);
    let read = worker.ask(from.clone(), Op::Get).await;
    let Outcome::Ok(Response::Read { value, version }) = read else {
        return;
    };
    let held = value.and_then(|value| std::str::from_utf8(&value).ok()?.parse::<i64>().ok());
    let changes = match (held, version) {
        (Some(held), Some(version)) if worker.rng.one_in(2) => vec![
            (from, put(Expect::Version(version), held - by)),
            (to, Op::Incr { by }),
        ],
        (Some(_), _) => vec![(from, Op::Incr { by: -by }), (to, Op::Incr { by })],
        (None, _) => {
            let open = |account| {
                let value = FIRST.into();
                let expect = Expect::Absent;
                (account, Op::Cas { expect, value })
            };
            accounts(bank).map(open).collect()
        }
    };
    batch(worker, &changes).await;
}

fn put(expect: Expect, held: i64) -> Op {
    let value = held.to_string().into();
    Op::Cas { expect, value }
}

async fn batch(worker: &mut Worker, changes: &[(Bytes, Op)]) {
    let Some(client) = worker.client().await else {
        return;
    };
    let circle = worker.circle();
    let call = batch_invoke_line(worker.process, changes, Some(circle.recorder.now_ns()));
    circle.recorder.line(&call);
    let began = Instant::now();
    let answer = client.batch(asked(changes)).await;
    let (end, why) = match answer.map(|answer| answer.done) {
        Ok(BatchOutcome::Written(done) | BatchOutcome::Otherwise { written: done, .. }) => {
            (BatchOutcome::Written(Some(done.version)), None)
        }
        Ok(BatchOutcome::Mismatch {
            condition, actual, ..
        }) => {
            // Conditions are counted without the changes that have none.
            let conditional = |(_, (_, op)): &(usize, &(Bytes, Op))| matches!(op, Op::Cas { .. });
            let which = changes
                .iter()
                .enumerate()
                .filter(conditional)
                .nth(condition);
            (
                BatchOutcome::Mismatch(which.map(|(at, _)| at), actual),
                None,
            )
        }
        Err(Error::Failed(why)) => (BatchOutcome::Failed, Some(why.to_string())),
        Err(Error::Unknown(why)) => (BatchOutcome::Unknown, Some(why.to_string())),
    };
    let now = Some(circle.recorder.now_ns());
    let line = batch_end_line(worker.process, end, why.as_deref(), now);
    circle.recorder.line(&line);
    let done = match end {
        BatchOutcome::Written(_) | BatchOutcome::Mismatch(..) => OpOutcome::Ok,
        BatchOutcome::Failed => OpOutcome::Failed,
        BatchOutcome::Unknown => {
            let keys = changes.iter().map(|(key, _)| key.clone());
            circle.uncertain.lock().extend(keys);
            OpOutcome::Unknown
        }
    };
    circle
        .timeline
        .record_operation(false, done, began.elapsed());
}

/// The changes as the SDK takes them.
fn asked(changes: &[(Bytes, Op)]) -> Batch {
    let add = |batch: Batch, (key, op): &(Bytes, Op)| match op {
        Op::Cas { expect, value } => batch
            .expect(key.clone(), condition(expect))
            .put(key.clone(), value.clone()),
        Op::Incr { by } => batch.increment(key.clone(), *by),
        // No transfer has others.
        _ => batch,
    };
    changes.iter().fold(Batch::new(), add)
}

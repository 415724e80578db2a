//! The `resp-bank` workload: transactions on four accounts are atomic and linearizable together.
//!
//! The history records a bank as *one* key. Its value is a number in base 10,000 whose digits are
//! the balances. A read of all accounts is then a `get`, an `MSET` a `put`, a transfer under
//! `WATCH` a `cas`, and any other transfer an `incr`. The search thereby checks one order for all
//! accounts, and a transaction that is applied or read in part yields a value that no order
//! explains.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::rng::Rng;

use super::client::RespClient;
use super::connection::{Command, Reply};
use super::register::swap;
use super::request::{Request, command, counted, eval, executed, multi, name_of, read, written};
use crate::check::operation::{Op, Outcome};
use crate::live::load::bank::accounts;
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// The weight of each account's balance in the bank's value.
const WEIGHTS: [i64; 4] = [1_000_000_000_000, 100_000_000, 10_000, 1];
/// The lowest balance that an `MSET` writes, and the number of higher ones. Transfers keep such a
/// balance within its four digits.
const OPENING_BALANCES: (u64, u64) = (4_000, 2_000);
/// The largest amount of a transfer.
const AMOUNT_MAX: u64 = 20;

/// Moves `ARGV[3]` from the account at index `ARGV[1]` to the one at `ARGV[2]`, and returns all
/// balances.
const TRANSFER: &str = "\
local function add(key, amount)
  redis.call('SET', key, tonumber(redis.call('GET', key) or '0') + amount)
end
add(KEYS[tonumber(ARGV[1]) + 1], -tonumber(ARGV[3]))
add(KEYS[tonumber(ARGV[2]) + 1], tonumber(ARGV[3]))
return redis.call('MGET', unpack(KEYS))";

/// Runs random transactions until the segment ends.
pub(in crate::live::load) async fn run(mut worker: Worker, banks: Arc<Keys>) {
    let mut client = RespClient::new(&mut worker);
    while client.should_continue().await {
        let rng = &mut client.worker.rng;
        let bank = Bank::new(banks.draw(rng));
        let transfer = Transfer::draw(rng);
        let request = match rng.below(20) {
            0..4 => bank.mget(),
            4..8 => bank.read_in_multi(),
            8..10 => bank.mset(rng),
            10..13 => bank.transfer_in_multi(transfer),
            13..16 => bank.transfer_by_script(transfer),
            _ => match client.watch(&bank.names, bank.mget()).await {
                Some(seen) => bank.transfer_watched(transfer, seen),
                None => continue,
            },
        };
        client.invoke(request).await;
    }
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

impl Transfer {
    fn draw(rng: &mut Rng) -> Self {
        let from = rng.index(WEIGHTS.len());
        Self {
            from,
            to: (from + 1 + rng.index(WEIGHTS.len() - 1)) % WEIGHTS.len(),
            amount: (1 + rng.below(AMOUNT_MAX)).cast_signed(),
        }
    }

    /// Returns the change of the bank's value.
    const fn change(self) -> i64 {
        self.amount * (WEIGHTS[self.to] - WEIGHTS[self.from])
    }
}

/// A bank's key in the history, and the names of its accounts.
#[derive(Debug)]
pub(super) struct Bank {
    key: Bytes,
    names: Vec<Bytes>,
}

impl Bank {
    pub(super) fn new(key: Bytes) -> Self {
        let names = accounts(&key).map(|row| name_of(&row)).collect();
        Self { key, names }
    }

    pub(super) fn mget(&self) -> Request {
        let commands = vec![command("MGET", self.names.clone())];
        self.request("MGET", Op::Get, commands, all_read)
    }

    fn read_in_multi(&self) -> Request {
        let gets = self.names.iter().map(|name| command("GET", [name.clone()]));
        self.request("MULTI GET", Op::Get, multi(gets), all_read)
    }

    fn mset(&self, rng: &mut Rng) -> Request {
        let (lowest, higher) = OPENING_BALANCES;
        let (mut arguments, mut value) = (Vec::new(), 0);
        for (name, weight) in self.names.iter().zip(WEIGHTS) {
            let balance = (lowest + rng.below(higher)).cast_signed();
            arguments.extend([name.clone(), text(balance)]);
            value += balance * weight;
        }
        let op = Op::Put { value: text(value) };
        self.request("MSET", op, vec![command("MSET", arguments)], written)
    }

    fn transfer_in_multi(&self, transfer: Transfer) -> Request {
        let change = |name, at: usize| {
            let arguments = [self.names[at].clone(), text(transfer.amount)];
            command(name, arguments)
        };
        let commands = multi([
            change("DECRBY", transfer.from),
            change("INCRBY", transfer.to),
            command("MGET", self.names.clone()),
        ]);
        let by = transfer.change();
        let decode = |reply: &Reply| match reply {
            Reply::Array(replies) => transferred(replies.last()?),
            _ => None,
        };
        self.request("MULTI transfer", Op::Incr { by }, commands, decode)
    }

    fn transfer_by_script(&self, transfer: Transfer) -> Request {
        let arguments = [
            text(transfer.from),
            text(transfer.to),
            text(transfer.amount),
        ];
        let commands = vec![eval(TRANSFER, &self.names, &arguments)];
        let by = transfer.change();
        self.request("EVAL transfer", Op::Incr { by }, commands, transferred)
    }

    /// Writes two balances that are computed from the value `seen`. All four accounts are watched,
    /// so two of the conditions are on keys that the transaction does not write.
    fn transfer_watched(&self, transfer: Transfer, seen: Option<Bytes>) -> Request {
        let old = seen.as_ref().and_then(number).unwrap_or(0);
        let set = |at: usize, change: i64| {
            let balance = text(balances(old)[at] + change);
            command("SET", [self.names[at].clone(), balance])
        };
        let commands = multi([
            set(transfer.from, -transfer.amount),
            set(transfer.to, transfer.amount),
        ]);
        let op = swap(seen, text(old.saturating_add(transfer.change())));
        self.request("WATCH transfer", op, commands, executed)
    }

    fn request(
        &self,
        name: &'static str,
        op: Op,
        commands: Vec<Command>,
        decode: fn(&Reply) -> Option<Outcome>,
    ) -> Request {
        let key = self.key.clone();
        Request {
            name,
            key,
            op,
            commands,
            decode,
        }
    }
}

/// The balances that a bank's value can represent. Transfers before the first `MSET` make some
/// negative; no bank lives long enough for them to leave this range.
const BALANCES: std::ops::Range<i64> = -2_000..8_000;

/// Returns the value of a bank with these balances, or `Some(None)` if no account exists. Returns
/// `None` if the reply is not four balances.
fn value(reply: &Reply) -> Option<Option<i64>> {
    let Reply::Array(balances) = reply else {
        return None;
    };
    let mut value = None;
    for (balance, weight) in balances.iter().zip(WEIGHTS) {
        match balance {
            Reply::Bulk(balance) => {
                let balance = number(balance).filter(|balance| BALANCES.contains(balance))?;
                *value.get_or_insert(0) += balance * weight;
            }
            Reply::Null => {}
            _ => return None,
        }
    }
    (balances.len() == WEIGHTS.len()).then_some(value)
}

/// Returns the balances that a bank's value stands for.
fn balances(value: i64) -> [i64; 4] {
    let lowest: i64 = WEIGHTS.iter().map(|weight| weight * BALANCES.start).sum();
    let base = BALANCES.end - BALANCES.start;
    WEIGHTS.map(|weight| (value - lowest) / weight % base + BALANCES.start)
}

fn all_read(reply: &Reply) -> Option<Outcome> {
    Some(read(value(reply)?.map(text)))
}

fn transferred(reply: &Reply) -> Option<Outcome> {
    value(reply)?.map(counted)
}

fn number(text: &Bytes) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn text(number: impl ToString) -> Bytes {
    number.to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::history::History;
    use crate::check::model::Model;
    use crate::check::operation::Process;
    use crate::check::report::Verdict;
    use crate::check::{Options, check_history};

    fn reply(balances: [i64; 4]) -> Reply {
        Reply::Array(balances.map(|balance| Reply::Bulk(text(balance))).to_vec())
    }

    #[test]
    fn a_value_stands_for_exactly_its_balances() {
        for all in [[4_000, 5_999, 4_321, 5_000], [-20, 0, 27, -7]] {
            assert_eq!(value(&reply(all)).flatten().map(balances), Some(all));
        }
        assert_eq!(value(&Reply::Array(vec![Reply::Null; 4])), Some(None));
        assert_eq!(value(&Reply::Array(vec![Reply::Null; 3])), None);
    }

    /// Checks two transfers on separate accounts, and two reads, all concurrent.
    fn verdict(reads: [[i64; 4]; 2]) -> Verdict {
        let bank = Bank::new("resp/0/bank/1".into());
        let transfer = |from, to, amount| bank.transfer_by_script(Transfer { from, to, amount });
        let requests = [
            transfer(0, 1, 5),
            transfer(2, 3, 7),
            bank.mget(),
            bank.mget(),
        ];
        let mut history = History::new();
        for (process, Request { key, op, .. }) in (0..).zip(requests) {
            let process = Process::new(process);
            history.invoke(process, key, op, None).expect("idle");
        }
        for (process, balances) in (2..).zip(reads) {
            let outcome = all_read(&reply(balances)).expect("four balances");
            let process = Process::new(process);
            history.complete(process, outcome, None).expect("in flight");
        }
        let report = check_history(&history, Model::Catena, &Options::default());
        report.expect("known operations").verdict()
    }

    #[test]
    fn half_a_transfer_and_two_orders_of_transfers_are_violations() {
        let (first, second, both) = ([-5, 5, 0, 0], [0, 0, -7, 7], [-5, 5, -7, 7]);
        assert_eq!(verdict([first, both]), Verdict::Linearizable);
        assert_eq!(verdict([[-5, 0, 0, 0], both]), Verdict::NotLinearizable);
        // Each read has the right total, and each account alone is linearizable.
        assert_eq!(verdict([first, second]), Verdict::NotLinearizable);
    }
}

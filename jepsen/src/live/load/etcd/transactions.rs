//! Clients that send random transactions on a few keys.

use std::collections::BTreeMap;

use catena_proto::rng::Rng;

use super::Shared;
use super::client::Client;
use crate::check::etcd::history::{Compare, Kv, Op, Operand, Outcome, Relation, Reply, Span, Txn};

/// Number of keys, named `k0` to `k7`. They are few, because bugs show under contention.
const KEYS: u64 = 8;
/// Maximum pause between transactions. Each takes several requests within the cluster.
const PAUSE_MS_MAX: u64 = 32;

pub(super) async fn run(mut client: Client) {
    let mut seen = BTreeMap::new();
    while client.should_continue(PAUSE_MS_MAX).await {
        let txn = draw_txn(&client.shared, &seen, &mut client.rng);
        let is_done = matches!(client.txn(txn).await, Outcome::Ok(_));
        // No pause, so that the listener's index may still lack the transaction.
        if is_done && client.rng.one_in(2) {
            let read = Op::Range {
                span: client.shared.keys_with("k"),
                revision: 0,
                limit: 0,
            };
            if let Outcome::Ok(mut response) = client.op(read).await
                && let Some(Reply::Range { kvs, .. }) = response.replies.pop()
            {
                seen = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
            }
        }
    }
}

/// Returns a range of the keys about once in `range_one_in` draws, and else one key.
pub(super) fn draw_span(shared: &Shared, range_one_in: u64, rng: &mut Rng) -> Span {
    let first = rng.below(KEYS);
    let end = first + 1 + rng.below(KEYS - first);
    Span {
        start: shared.key(format_args!("k{first}")),
        end: (rng.one_in(range_one_in)).then(|| shared.key(format_args!("k{end}"))),
    }
}

fn draw_txn(shared: &Shared, seen: &BTreeMap<String, Kv>, rng: &mut Rng) -> Txn {
    let mut lease = 0;
    if rng.one_in(6) {
        let leases = shared.recent_leases.lock();
        lease = leases.get(rng.index(leases.len())).copied().unwrap_or(0);
    }
    if rng.one_in(3) {
        return Txn {
            success: draw_ops(shared, 1, lease, rng),
            ..Txn::default()
        };
    }
    let compares = (0..rng.below(3)).map(|_| draw_compare(shared, seen, rng));
    Txn {
        compares: compares.collect(),
        success: draw_ops(shared, 1 + rng.below(4), lease, rng),
        failure: draw_ops(shared, rng.below(3), lease, rng),
    }
}

/// Draws a comparison with what the client has last read, so that both results are common.
fn draw_compare(shared: &Shared, seen: &BTreeMap<String, Kv>, rng: &mut Rng) -> Compare {
    use Relation::{Equal, Greater, Less, NotEqual};
    let span = draw_span(shared, 8, rng);
    let kv = seen.get(&span.start).cloned().unwrap_or_default();
    Compare {
        span,
        relation: [Equal, Equal, NotEqual, Less, Greater][rng.index(5)],
        operand: match rng.below(6) {
            0 => Operand::Value(kv.value),
            1 => Operand::Created(kv.created),
            2 => Operand::Version(kv.version),
            3 => Operand::Lease(kv.lease),
            _ => Operand::Modified(kv.modified),
        },
    }
}

/// Draws up to `count` operations, of which no other changes a key that one puts.
fn draw_ops(shared: &Shared, count: u64, lease: i64, rng: &mut Rng) -> Vec<Op> {
    let overwrites = |one: &Op, other: &Op| match (one, other) {
        (Op::Put { key, .. }, Op::Put { key: other, .. }) => key == other,
        (Op::Put { key, .. }, Op::Delete(span)) => span.contains(key),
        _ => false,
    };
    let mut ops: Vec<Op> = Vec::new();
    for _ in 0..count {
        let op = match rng.below(10) {
            0..4 => shared.put(draw_span(shared, 1, rng).start, lease),
            4 => Op::Delete(draw_span(shared, 3, rng)),
            kind => Op::Range {
                span: draw_span(shared, 2, rng),
                revision: if kind == 5 {
                    shared.old_revision(rng)
                } else {
                    0
                },
                limit: rng.index(4),
            },
        };
        if !(ops.iter()).any(|other| overwrites(&op, other) || overwrites(other, &op)) {
            ops.push(op);
        }
    }
    ops
}

//! The comparison of replies. They must be equal byte for byte, except as a [`Rule`] allows.

use std::time::Duration;

use crate::harness::wire::Value;

/// The start of the one error whose text differs: each server goes on to name its own limit.
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (";

/// The freedom that a command's reply has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    Exact,
    /// A TTL or an expiry time in seconds, which depends on when each server ran the commands.
    Seconds,
    /// The same in milliseconds.
    Milliseconds,
    /// The keys of `KEYS` and `SCAN` come in any order.
    Unordered,
    /// The server's version and the connection's id in the reply to `HELLO` are its own.
    Hello,
}

/// Returns true if the replies agree. Times may differ by `tolerance`.
pub(super) fn agree(rule: Rule, redis: &Value, catena: &Value, tolerance: Duration) -> bool {
    if redis.is_error(TOO_LONG) {
        return catena.is_error(TOO_LONG);
    }
    let within = |bound: u128| match (redis, catena) {
        (Value::Integer(redis @ 1..), Value::Integer(catena @ 1..)) => {
            u128::from(redis.abs_diff(*catena)) <= bound
        }
        _ => redis == catena,
    };
    match rule {
        Rule::Exact => redis == catena,
        Rule::Seconds => within(u128::from(tolerance.as_secs()) + 1),
        Rule::Milliseconds => within(tolerance.as_millis()),
        Rule::Unordered => sorted(redis.clone()) == sorted(catena.clone()),
        Rule::Hello => anonymous(redis.clone()) == anonymous(catena.clone()),
    }
}

fn sorted(mut reply: Value) -> Value {
    if let Value::Array(items) = &mut reply {
        match items.as_mut_slice() {
            [_cursor, Value::Array(keys)] => keys.sort(),
            keys => keys.sort(),
        }
    }
    reply
}

fn anonymous(mut reply: Value) -> Value {
    let erase = |name: &Value, value: &mut Value| {
        if [Value::bulk("id"), Value::bulk("version")].contains(name) {
            *value = Value::Null;
        }
    };
    match &mut reply {
        Value::Map(pairs) => pairs
            .iter_mut()
            .for_each(|(name, value)| erase(name, value)),
        Value::Array(items) => {
            let (pairs, _) = items.as_chunks_mut();
            pairs
                .iter_mut()
                .for_each(|[name, value]| erase(name, value));
        }
        _ => {}
    }
    reply
}

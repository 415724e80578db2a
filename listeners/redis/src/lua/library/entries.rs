//! The entries of a table, for the encoders.

use std::cmp::Ordering;

use mlua::{Result, Table, Value};

use crate::lua::number;
use crate::lua::run::{Run, VALUE_WORK};

/// The keys of a table that has only positive integers as keys.
pub(super) struct Indexes {
    pub(super) count: usize,
    pub(super) greatest: usize,
}

/// Returns `None` if the table has a key that is not a positive integer.
pub(super) fn indexes(run: &Run, table: &Table) -> Result<Option<Indexes>> {
    let (mut count, mut greatest) = (0, 0);
    for entry in table.pairs::<Value, Value>() {
        run.charge(VALUE_WORK)?;
        let Value::Integer(index @ 1..) = entry?.0 else {
            return Ok(None);
        };
        count += 1;
        greatest = greatest.max(index as usize);
    }
    Ok(Some(Indexes { count, greatest }))
}

/// Returns the keys: numbers, then strings, each in ascending order, then the rest. Lua's own order
/// differs between interpreters, so the same table would not always have the same encoding.
pub(super) fn sorted_keys(run: &Run, table: &Table) -> Result<Vec<Value>> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    table.for_each(|key: Value, _: Value| {
        bytes += key.as_string().map_or(0, |text| text.as_bytes().len());
        keys.push(key);
        run.charge(VALUE_WORK)
    })?;
    let rounds = keys.len().max(1).ilog2() as usize;
    run.charge((rounds * keys.len()) as u64 * VALUE_WORK / 4)?;
    run.charge_bytes(rounds * bytes)?;
    keys.sort_by(compare);
    Ok(keys)
}

fn compare(left: &Value, right: &Value) -> Ordering {
    if let (Value::String(left), Value::String(right)) = (left, right) {
        return left.cmp(right);
    }
    match (number::of(left), number::of(right)) {
        (Some(left), Some(right)) => left.total_cmp(&right),
        (a, b) => (b.is_some(), right.is_string()).cmp(&(a.is_some(), left.is_string())),
    }
}

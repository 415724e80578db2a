//! The commands for hashes.
//!
//! A stored value starts with its field's sequence number, and the header has the next one. Programs
//! rely on Redis returning the fields of a small hash in the order in which they were added.

use bytes::Bytes;
use rustc_apfloat::Float;

use super::Effect::{Read, Update};
use super::Handler::Data;
use super::members;
use super::members::{MEMBERS, ORDERED_MAX, member_of, name_of, random, scan};
use super::numbers::{add_floats, float_work, integer, not_a_float, parse_float, parse_integer};
use super::table::spec;
use super::{Keys, Outcome, Spec, word, wrong_arity};
use crate::collection::Kind::Hash;
use crate::collection::{Collection, Element};
use crate::eval::{Buffer, Class};
use crate::reply::Reply;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    spec("hdel", -3, Keys::First, Data(Update, |buffer, args| members::remove(buffer, args, Hash, "hdel"))).repeatable(),
    spec("hexists", 3, Keys::First, Data(Read, hexists)),
    spec("hget", 3, Keys::First, Data(Read, |buffer, args| members::get(buffer, args, Hash).map(value_reply))),
    spec("hgetall", 2, Keys::First, Data(Read, hgetall)),
    spec("hincrby", 4, Keys::First, Data(Update, hincrby)),
    spec("hincrbyfloat", 4, Keys::First, Data(Update, hincrbyfloat)),
    spec("hkeys", 2, Keys::First, Data(Read, hkeys)),
    spec("hlen", 2, Keys::First, Data(Read, |buffer, args| members::count(buffer, args, Hash))),
    spec("hmget", -3, Keys::First, Data(Read, |buffer, args| members::get_many(buffer, args, Hash, value_reply))),
    spec("hmset", -4, Keys::First, Data(Update, |buffer, args| hset(buffer, args).and(Ok(Reply::OK)))).repeatable(),
    spec("hrandfield", -2, Keys::First, Data(Read, hrandfield)),
    spec("hscan", -3, Keys::First, Data(Read, hscan)),
    spec("hset", -4, Keys::First, Data(Update, hset)).repeatable(),
    spec("hsetnx", 4, Keys::First, Data(Update, hsetnx)),
    spec("hstrlen", 3, Keys::First, Data(Read, hstrlen)),
    spec("hvals", 2, Keys::First, Data(Read, hvals)),
];

fn sequence_of(stored: &[u8]) -> u32 {
    stored.first_chunk().copied().map_or(0, u32::from_be_bytes)
}

fn value_of(stored: Bytes) -> Bytes {
    stored.slice(size_of::<u32>().min(stored.len())..)
}

fn value_reply(stored: Option<Bytes>) -> Reply {
    stored.map(value_of).into()
}

/// Returns the value of a field.
pub(super) fn get(
    buffer: &mut Buffer<'_>,
    key: &Bytes,
    field: &[u8],
) -> Result<Option<Bytes>, Reply> {
    Ok(buffer
        .collection(key, Hash)?
        .get(MEMBERS, &name_of(field))
        .map(value_of))
}

/// Sets the field whose element has this name. Returns true if it is new.
fn put(hash: &mut Collection<'_, '_>, name: Bytes, value: &[u8]) -> bool {
    let stored = |sequence: u32| Bytes::from([&sequence.to_be_bytes(), value].concat());
    if let Some(old) = hash.get(MEMBERS, &name) {
        hash.put(MEMBERS, name, stored(sequence_of(&old)));
        return false;
    }
    let sequence = sequence_of(&hash.meta());
    hash.insert_new(MEMBERS, name, stored(sequence));
    hash.set_meta(Bytes::copy_from_slice(
        &sequence.wrapping_add(1).to_be_bytes(),
    ));
    true
}

/// Returns fields and their values. If they are few, they are in the order in which they were added.
pub(super) fn in_order(mut elements: Vec<Element>) -> impl Iterator<Item = [Bytes; 2]> {
    if elements.len() <= ORDERED_MAX {
        elements.sort_unstable_by_key(|element| sequence_of(&element.value));
    }
    elements
        .into_iter()
        .map(|element| [member_of(&element.name), value_of(element.value)])
}

fn pairs(buffer: &mut Buffer<'_>, key: &Bytes) -> Result<impl Iterator<Item = [Bytes; 2]>, Reply> {
    Ok(in_order(members::all(&mut buffer.collection(key, Hash)?)))
}

fn hgetall(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let pairs = pairs(buffer, &args[1])?.map(|pair| pair.map(Reply::Bulk).into());
    Ok(Reply::Map(pairs.collect()))
}

fn hkeys(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::bulks(
        pairs(buffer, &args[1])?.map(|[field, _]| field),
    ))
}

fn hvals(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::bulks(
        pairs(buffer, &args[1])?.map(|[_, value]| value),
    ))
}

fn hscan(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    scan(buffer, args, Hash, |elements| {
        in_order(elements).flatten().collect()
    })
}

fn hrandfield(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    random::pick(buffer, args, Hash, Some(("withvalues", value_reply)))
}

fn hexists(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::count(get(buffer, &args[1], &args[2])?.is_some()))
}

fn hstrlen(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::count(
        get(buffer, &args[1], &args[2])?.unwrap_or_default().len(),
    ))
}

fn hset(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let (pairs, []) = args[2..].as_chunks::<2>() else {
        return Err(wrong_arity(&word(&args[0])));
    };
    let mut hash = buffer.collection(&args[1], Hash)?;
    let names = members::prefetch(&mut hash, pairs.iter().map(|[field, _]| field));
    let mut added = 0;
    for (name, [_, value]) in names.into_iter().zip(pairs) {
        added += i64::from(put(&mut hash, name, value));
    }
    drop(hash);
    buffer.notify(Class::Hash, "hset", &args[1]);
    Ok(Reply::Integer(added))
}

fn hsetnx(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    match get(buffer, &args[1], &args[2])? {
        Some(_) => Ok(Reply::Integer(0)),
        None => hset(buffer, args),
    }
}

fn hincrby(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let amount = integer(&args[3])?;
    let sum = get(buffer, &args[1], &args[2])?
        .map_or(Some(0), |value| parse_integer(&value))
        .ok_or_else(|| Reply::error("ERR hash value is not an integer"))?
        .checked_add(amount)
        .ok_or_else(|| Reply::error("ERR increment or decrement would overflow"))?;
    put_sum(buffer, args, "hincrby", &sum.to_string())?;
    Ok(Reply::Integer(sum))
}

fn hincrbyfloat(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    buffer.count_work(float_work(&args[3]));
    if !parse_float(&args[3]).ok_or_else(not_a_float)?.is_finite() {
        return Err(Reply::error("ERR value is NaN or Infinity"));
    }
    let old = get(buffer, &args[1], &args[2])?.unwrap_or(Bytes::from_static(b"0"));
    buffer.count_work(float_work(&old));
    if parse_float(&old).is_none() {
        return Err(Reply::error("ERR hash value is not a float"));
    }
    let sum = add_floats(&old, &args[3])?;
    put_sum(buffer, args, "hincrbyfloat", &sum)?;
    Ok(Reply::text(sum))
}

fn put_sum(
    buffer: &mut Buffer<'_>,
    args: &[Bytes],
    event: &'static str,
    sum: &str,
) -> Result<(), Reply> {
    put(
        &mut buffer.collection(&args[1], Hash)?,
        name_of(&args[2]),
        sum.as_bytes(),
    );
    buffer.notify(Class::Hash, event, &args[1]);
    Ok(())
}

//! The commands that delete, move and describe keys.

use bytes::Bytes;

use super::numbers::integer;
use super::{Outcome, bad_subcommand, syntax_error, word};
use crate::keyspace::Database;
use crate::reply::Reply;
use crate::transaction::{Buffer, Ttl};

pub(super) fn count(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let existing = args[1..].iter().filter(|key| buffer.contains(key));
    Ok(Reply::count(existing.count()))
}

pub(super) fn version(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let version = buffer.version(&args[1]);
    Ok(version.map_or(Reply::Null, |seq| Reply::Integer(seq.get().cast_signed())))
}

pub(super) fn delete(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let mut deleted = 0;
    for key in &args[1..] {
        if buffer.contains(key) {
            buffer.delete(key);
            deleted += 1;
        }
    }
    Ok(Reply::Integer(deleted))
}

pub(super) fn type_of(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::status(if buffer.contains(&args[1]) {
        "string"
    } else {
        "none"
    }))
}

/// `MEMORY USAGE`: the size of the row's key and value.
pub(super) fn memory(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let ("usage", [key] | [key, _, _]) = (word(&args[1]).as_str(), &args[2..]) else {
        return Err(bad_subcommand(args, &["usage"]));
    };
    let size = |value: Bytes| Reply::count(key.len() + value.len());
    Ok(buffer.value(key).map_or(Reply::Null, size))
}

/// Copies a key's value and TTL. Returns false if `from` is missing, or `to` is in the way.
fn duplicate(buffer: &mut Buffer<'_>, from: &Bytes, to: &Bytes, replace: bool) -> bool {
    let Some(value) = buffer.value(from) else {
        return false;
    };
    if !replace && buffer.contains(to) {
        return false;
    }
    let ttl = buffer.deadline(from).map_or(Ttl::Never, Ttl::At);
    buffer.put(to, value, ttl);
    true
}

fn move_key(buffer: &mut Buffer<'_>, args: &[Bytes], replace: bool) -> Result<bool, Reply> {
    let (from, to) = (&args[1], &args[2]);
    if !buffer.contains(from) {
        return Err(Reply::error("ERR no such key"));
    }
    // A key that is renamed to itself would otherwise be copied and then deleted.
    let is_moved = from != to && duplicate(buffer, from, to, replace);
    if is_moved {
        buffer.delete(from);
    }
    Ok(is_moved)
}

pub(super) fn rename(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    move_key(buffer, args, true).map(|_| Reply::OK)
}

pub(super) fn renamenx(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    move_key(buffer, args, false).map(|is_moved| Reply::Integer(is_moved.into()))
}

/// Returns the options `DB` and `REPLACE` of `COPY`.
pub(super) fn copy_options(args: &[Bytes]) -> Result<(Option<Database>, bool), Reply> {
    let (mut database, mut replace) = (None, false);
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        match word(option).as_str() {
            "replace" => replace = true,
            "db" => {
                let index = integer(options.next().ok_or_else(syntax_error)?)?;
                database = Some(Database::new(index)?);
            }
            _ => return Err(syntax_error()),
        }
    }
    Ok((database, replace))
}

pub(super) fn copy(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let (_, replace) = copy_options(args)?;
    if args[1] == args[2] {
        return Err(Reply::error(
            "ERR source and destination objects are the same",
        ));
    }
    Ok(Reply::Integer(
        duplicate(buffer, &args[1], &args[2], replace).into(),
    ))
}

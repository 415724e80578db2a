//! The commands that take the entries with the lowest or highest scores.

use bytes::Bytes;

use super::entries_reply;
use super::entry::{Entry, by_rank, remove_ranks};
use crate::collection::Direction;
use crate::collection::Kind::SortedSet;
use crate::commands::Outcome;
use crate::commands::arguments::{MultiPop, pop_count};
use crate::commands::members::{MEMBERS, notify_removal};
use crate::commands::numbers::timeout;
use crate::keyspace::key_of;
use crate::reply::Reply;
use crate::transaction::Buffer;

const ENDS: [&str; 2] = ["min", "max"];

/// Pops from the first of the rows that has entries. Returns its key, and the entries.
fn take(buffer: &mut Buffer<'_>, pop: &MultiPop<'_>) -> Result<Option<(Reply, Vec<Entry>)>, Reply> {
    for row in pop.rows {
        let mut set = buffer.collection(row, SortedSet)?;
        let count = pop.count.min(set.len(MEMBERS));
        if count > 0 {
            let entries = by_rank(&mut set, 0..count, pop.direction);
            remove_ranks(&mut set, 0..count, pop.direction);
            drop(set);
            let event = match pop.direction {
                Direction::Forward => "zpopmin",
                Direction::Backward => "zpopmax",
            };
            notify_removal(buffer, SortedSet, event, row);
            return Ok(Some((Reply::Bulk(key_of(row)), entries)));
        }
    }
    Ok(None)
}

fn flat_reply(key: Option<Reply>, entries: Vec<Entry>) -> Reply {
    let entries = entries.into_iter().flat_map(Entry::into_replies);
    Reply::Array(key.into_iter().chain(entries).collect())
}

fn nested_reply((key, entries): (Reply, Vec<Entry>)) -> Reply {
    let pairs = entries
        .into_iter()
        .map(|entry| Reply::Array(entry.into_replies().into()));
    Reply::Array(vec![key, Reply::Array(pairs.collect())])
}

/// `ZPOPMIN` and `ZPOPMAX`.
pub(super) fn pop(buffer: &mut Buffer<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    let count = pop_count(args)?;
    let pop = MultiPop {
        rows: &args[1..2],
        direction,
        count: count.unwrap_or(1),
    };
    let entries = take(buffer, &pop)?
        .map(|(_, entries)| entries)
        .unwrap_or_default();
    Ok(match count {
        Some(_) => entries_reply(entries, true),
        None => flat_reply(None, entries),
    })
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub(super) fn blocking_pop(
    buffer: &mut Buffer<'_>,
    args: &[Bytes],
    direction: Direction,
) -> Outcome {
    let last = args.len() - 1;
    let (rows, timeout) = (&args[1..last], timeout(&args[last])?);
    let pop = MultiPop {
        rows,
        direction,
        count: 1,
    };
    Ok(match take(buffer, &pop)? {
        Some((key, entries)) => flat_reply(Some(key), entries),
        None => Reply::blocked_pop(SortedSet, rows, timeout),
    })
}

pub(super) fn zmpop(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let pop = MultiPop::parse(&args[1..], ENDS)?;
    Ok(take(buffer, &pop)?.map_or(Reply::NullArray, nested_reply))
}

pub(super) fn bzmpop(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let (pop, timeout) = (MultiPop::parse(&args[2..], ENDS)?, timeout(&args[1])?);
    let blocked = || Reply::blocked_pop(SortedSet, pop.rows, timeout);
    Ok(take(buffer, &pop)?.map_or_else(blocked, nested_reply))
}

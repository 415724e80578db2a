//! The commands for sorted sets.

mod add;
mod entry;
mod ranges;
#[cfg(test)]
mod tests;

use bytes::Bytes;

pub(super) use self::add::increments;
use self::entry::{Entry, remove_popped, sorted};
pub(super) use self::entry::{INDEX, score_and_member};
pub(super) use self::entry::{by_rank, decode_score, is_indexed, remove_swept, unindex};
use self::ranges::By;
use self::ranges::{count, range_by, remove, zrange, zrangestore};
use super::Effect::{Read, Update};
use super::Handler::Data;
use super::arguments::counted_keys;
use super::members::algebra::Operation::{Difference, Intersection, Union};
use super::members::scan;
use super::members::{self, MEMBERS, name_of, random};
use super::table::spec;
use super::{Keys, Outcome, Spec};
use crate::collection::Direction::{self, Backward, Forward};
use crate::collection::Kind::{self, SortedSet};
use crate::collection::Span;
use crate::commands::arguments::{MultiPop, pop_count};
use crate::commands::members::algebra::{Aggregate, Combination, Operation, parse_limit};
use crate::commands::members::{member_of, notify_removal};
use crate::commands::numbers::{integer, parse_double, timeout};
use crate::commands::{syntax_error, word};
use crate::eval::Buffer;
use crate::keyspace::key_of;
use crate::lua::number::format_double;
use crate::reply::Reply;

const COUNTED: Keys = Keys::Found(counted_keys::<1>);
const STORED: Keys = Keys::Found(store_keys);
const ENDS: [&str; 2] = ["min", "max"];

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    spec("bzmpop", -5, Keys::Found(counted_keys::<2>), Data(Update, bzmpop)),
    spec("bzpopmax", -3, Keys::Between(1, -2), Data(Update, |buffer, args| blocking_pop(buffer, args, Backward))),
    spec("bzpopmin", -3, Keys::Between(1, -2), Data(Update, |buffer, args| blocking_pop(buffer, args, Forward))),
    spec("zadd", -4, Keys::First, Data(Update, add::zadd)).repeatable(),
    spec("zcard", 2, Keys::First, Data(Read, |buffer, args| members::count(buffer, args, SortedSet))),
    spec("zcount", 4, Keys::First, Data(Read, |buffer, args| count(buffer, args, By::Score))),
    spec("zdiff", -3, COUNTED, Data(Read, |buffer, args| combine(buffer, args, Difference, Output::Members))),
    spec("zdiffstore", -4, STORED, Data(Update, |buffer, args| combine(buffer, args, Difference, Output::Store))),
    spec("zincrby", 4, Keys::First, Data(Update, add::zincrby)),
    spec("zinter", -3, COUNTED, Data(Read, |buffer, args| combine(buffer, args, Intersection, Output::Members))),
    spec("zintercard", -3, COUNTED, Data(Read, |buffer, args| combine(buffer, args, Intersection, Output::Count))),
    spec("zinterstore", -4, STORED, Data(Update, |buffer, args| combine(buffer, args, Intersection, Output::Store))),
    spec("zlexcount", 4, Keys::First, Data(Read, |buffer, args| count(buffer, args, By::Lex))),
    spec("zmpop", -4, COUNTED, Data(Update, zmpop)),
    spec("zmscore", -3, Keys::First, Data(Read, |buffer, args| members::get_many(buffer, args, SortedSet, score_reply))),
    spec("zpopmax", -2, Keys::First, Data(Update, |buffer, args| pop(buffer, args, Backward))),
    spec("zpopmin", -2, Keys::First, Data(Update, |buffer, args| pop(buffer, args, Forward))),
    spec("zrandmember", -2, Keys::First, Data(Read, zrandmember)),
    spec("zrange", -4, Keys::First, Data(Read, zrange)),
    spec("zrangebylex", -4, Keys::First, Data(Read, |buffer, args| range_by(buffer, args, By::Lex, Forward))),
    spec("zrangebyscore", -4, Keys::First, Data(Read, |buffer, args| range_by(buffer, args, By::Score, Forward))),
    spec("zrangestore", -5, Keys::FirstTwo, Data(Update, zrangestore)),
    spec("zrank", 3, Keys::First, Data(Read, |buffer, args| rank(buffer, args, Forward))),
    spec("zrem", -3, Keys::First, Data(Update, |buffer, args| members::remove(buffer, args, SortedSet, "zrem"))).repeatable(),
    spec("zremrangebylex", 4, Keys::First, Data(Update, |buffer, args| remove(buffer, args, By::Lex))),
    spec("zremrangebyrank", 4, Keys::First, Data(Update, |buffer, args| remove(buffer, args, By::Rank))),
    spec("zremrangebyscore", 4, Keys::First, Data(Update, |buffer, args| remove(buffer, args, By::Score))),
    spec("zrevrange", -4, Keys::First, Data(Read, |buffer, args| range_by(buffer, args, By::Rank, Backward))),
    spec("zrevrangebylex", -4, Keys::First, Data(Read, |buffer, args| range_by(buffer, args, By::Lex, Backward))),
    spec("zrevrangebyscore", -4, Keys::First, Data(Read, |buffer, args| range_by(buffer, args, By::Score, Backward))),
    spec("zrevrank", 3, Keys::First, Data(Read, |buffer, args| rank(buffer, args, Backward))),
    spec("zscan", -3, Keys::First, Data(Read, zscan)),
    spec("zscore", 3, Keys::First, Data(Read, |buffer, args| members::get(buffer, args, SortedSet).map(score_reply))),
    spec("zunion", -3, COUNTED, Data(Read, |buffer, args| combine(buffer, args, Union, Output::Members))),
    spec("zunionstore", -4, STORED, Data(Update, |buffer, args| combine(buffer, args, Union, Output::Store))),
];

fn score_reply(stored: Option<Bytes>) -> Reply {
    stored.map_or(Reply::Null, |score| Reply::Double(decode_score(&score)))
}

fn entries_reply(entries: Vec<Entry>, with_scores: bool) -> Reply {
    let entries = entries.into_iter();
    if with_scores {
        Reply::Pairs(entries.map(|entry| entry.into_replies().into()).collect())
    } else {
        Reply::bulks(entries.map(|entry| entry.member))
    }
}

/// Replaces a key of any type by a sorted set, and replies with its size.
fn store(buffer: &mut Buffer<'_>, key: &Bytes, event: &'static str, entries: &[Entry]) -> Outcome {
    members::store(buffer, key, SortedSet, event, |buffer| {
        let mut set = buffer.collection(key, SortedSet)?;
        entries.iter().for_each(|entry| entry.insert(&mut set));
        Ok(())
    })
}

fn rank(buffer: &mut Buffer<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    let mut set = buffer.collection(&args[1], SortedSet)?;
    let Some(score) = members::look_up(&mut set, &name_of(&args[2])) else {
        return Ok(Reply::Null);
    };
    let end = Some(entry::index_name(decode_score(&score), &args[2]));
    let below = set.count(INDEX, &Span { end, ..Span::all() });
    Ok(Reply::count(match direction {
        Forward => below,
        Backward => set.len(MEMBERS).saturating_sub(below).saturating_sub(1),
    }))
}

fn zrandmember(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    random::pick(buffer, args, SortedSet, Some(("withscores", score_reply)))
}

fn zscan(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    scan(buffer, args, SortedSet, |elements| {
        let entries = entry::sorted(elements.into_iter().map(Entry::of_member).collect());
        let words = |entry: Entry| [entry.member, format_double(entry.score).into()];
        entries.into_iter().flat_map(words).collect()
    })
}

/// The use that a command makes of its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Output {
    Members,
    Count,
    Store,
}

/// Returns the positions of the destination and of the inputs.
fn store_keys(args: &[Bytes]) -> Vec<usize> {
    std::iter::once(1).chain(counted_keys::<2>(args)).collect()
}

fn combine(
    buffer: &mut Buffer<'_>,
    args: &[Bytes],
    operation: Operation,
    output: Output,
) -> Outcome {
    let count_at = if output == Output::Store { 2 } else { 1 };
    let Ok(count @ 1..) = usize::try_from(integer(&args[count_at])?) else {
        let name = word(&args[0]);
        return Err(Reply::error(format!(
            "ERR at least 1 input key is needed for '{name}' command"
        )));
    };
    let (rows, mut options) = args[count_at + 1..]
        .split_at_checked(count)
        .ok_or_else(syntax_error)?;
    let mut combination = Combination::new(buffer, rows, Kind::SortedSet)?;
    let combines_scores = operation != Operation::Difference && output != Output::Count;
    let mut with_scores = false;
    while let [option, rest @ ..] = options {
        options = match (word(option).as_str(), rest) {
            ("weights", _) if combines_scores && rest.len() >= count => {
                for (input, weight) in combination.inputs.iter_mut().zip(rest) {
                    input.weight = parse_double(weight)
                        .ok_or_else(|| Reply::error("ERR weight value is not a float"))?;
                }
                &rest[count..]
            }
            ("aggregate", [name, rest @ ..]) if combines_scores => {
                combination.aggregate = parse_aggregate(name)?;
                rest
            }
            ("withscores", _) if output == Output::Members => {
                with_scores = true;
                rest
            }
            ("limit", [limit, rest @ ..]) if output == Output::Count => {
                combination.set_limit(parse_limit(limit)?);
                rest
            }
            _ => return Err(syntax_error()),
        };
    }
    let result = combination.run(buffer, operation)?.into_iter();
    let entries = result.map(|(name, score)| Entry {
        member: member_of(&name),
        score,
    });
    match output {
        Output::Count => Ok(Reply::count(entries.len())),
        Output::Members => Ok(entries_reply(sorted(entries.collect()), with_scores)),
        Output::Store => {
            let event = match operation {
                Operation::Union => "zunionstore",
                Operation::Intersection => "zinterstore",
                Operation::Difference => "zdiffstore",
            };
            store(buffer, &args[1], event, &Vec::from_iter(entries))
        }
    }
}

fn parse_aggregate(name: &[u8]) -> Result<Aggregate, Reply> {
    match word(name).as_str() {
        "sum" => Ok(Aggregate::Sum),
        "min" => Ok(Aggregate::Min),
        "max" => Ok(Aggregate::Max),
        _ => Err(syntax_error()),
    }
}

/// Pops from the first of the rows that has entries. Returns its key, and the entries.
fn take(buffer: &mut Buffer<'_>, pop: &MultiPop<'_>) -> Result<Option<(Reply, Vec<Entry>)>, Reply> {
    for row in pop.rows {
        let mut set = buffer.collection(row, SortedSet)?;
        let count = pop.count.min(set.len(MEMBERS));
        if count > 0 {
            let entries = by_rank(&mut set, 0..count, pop.direction);
            remove_popped(&mut set, &entries);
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
fn pop(buffer: &mut Buffer<'_>, args: &[Bytes], direction: Direction) -> Outcome {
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
fn blocking_pop(buffer: &mut Buffer<'_>, args: &[Bytes], direction: Direction) -> Outcome {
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

fn zmpop(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let pop = MultiPop::parse(&args[1..], ENDS)?;
    Ok(take(buffer, &pop)?.map_or(Reply::NullArray, nested_reply))
}

fn bzmpop(buffer: &mut Buffer<'_>, args: &[Bytes]) -> Outcome {
    let (pop, timeout) = (MultiPop::parse(&args[2..], ENDS)?, timeout(&args[1])?);
    let blocked = || Reply::blocked_pop(SortedSet, pop.rows, timeout);
    Ok(take(buffer, &pop)?.map_or_else(blocked, nested_reply))
}

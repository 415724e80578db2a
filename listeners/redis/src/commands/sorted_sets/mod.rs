//! The commands for sorted sets.

mod add;
mod algebra;
mod entry;
mod pops;
mod ranges;
mod selection;
#[cfg(test)]
mod tests;

use bytes::Bytes;

pub(super) use self::add::increments;
use self::algebra::{Output, combine, store_keys};
use self::entry::{Entry, INDEX};
pub(super) use self::entry::{by_rank, decode_score, unindex};
use self::pops::{blocking_pop, bzmpop, pop, zmpop};
use self::ranges::{count, range_by, remove, zrange, zrangestore};
use self::selection::By;
use super::Effect::{Read, Update};
use super::Handler::Data;
use super::arguments::counted_keys;
use super::members::algebra::Operation::{Difference, Intersection, Union};
use super::members::{self, MEMBERS, name_of, random, scan::scan};
use super::table::spec;
use super::{Keys, Outcome, Spec};
use crate::collection::Direction::{self, Backward, Forward};
use crate::collection::Kind::SortedSet;
use crate::collection::Span;
use crate::lua::number::format_double;
use crate::reply::Reply;
use crate::transaction::Buffer;

const COUNTED: Keys = Keys::Found(counted_keys::<1>);
const STORED: Keys = Keys::Found(store_keys);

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
    let Some(score) = set.get(MEMBERS, &name_of(&args[2])) else {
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

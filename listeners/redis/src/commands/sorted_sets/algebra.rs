//! The arguments and replies of `ZUNION`, `ZINTER`, `ZDIFF` and their variants.

use bytes::Bytes;

use super::entry::{Entry, sorted};
use super::{entries_reply, store};
use crate::collection::Kind;
use crate::commands::arguments::counted_keys;
use crate::commands::members::algebra::{Aggregate, Combination, Operation, parse_limit};
use crate::commands::members::member_of;
use crate::commands::numbers::{integer, parse_double};
use crate::commands::{Outcome, syntax_error, word};
use crate::reply::Reply;
use crate::transaction::Buffer;

/// The use that a command makes of its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Members,
    Count,
    Store,
}

/// Returns the positions of the destination and of the inputs.
pub(super) fn store_keys(args: &[Bytes]) -> Vec<usize> {
    std::iter::once(1).chain(counted_keys::<2>(args)).collect()
}

pub(super) fn combine(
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

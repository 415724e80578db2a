//! The commands that make a collection again in another server, a bounded step at a time.

use bytes::Bytes;

use super::hashes::in_order;
use super::members::{MEMBERS, member_of};
use super::sorted_sets::{INDEX, score_and_member};
use super::streams::recreate as stream;
use crate::collection::{Direction, Element, Kind, Span, successor};
use crate::eval::Buffer;
use crate::keyspace::key_of;
use crate::limits::GROUP_BYTES_MAX;
use crate::reply::Reply;

/// The words of a command.
pub(crate) type Command = Vec<Bytes>;

pub(crate) fn command(name: &'static str, args: impl IntoIterator<Item = Bytes>) -> Command {
    name.split(' ').map(Bytes::from).chain(args).collect()
}

/// The place at which a step begins.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    /// The lowest name that is left.
    pub(super) start: Bytes,
    /// The number of elements before it.
    pub(super) passed: u64,
    pub(super) stage: stream::Stage,
}

#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) commands: Vec<Command>,
    /// `None` after the last step.
    pub(crate) next: Option<Cursor>,
}

/// Returns the commands for up to `limit` further elements of the collection in `row`.
pub(crate) fn step(
    buffer: &mut Buffer<'_>,
    row: &Bytes,
    kind: Kind,
    cursor: &Cursor,
    limit: u64,
) -> Result<Step, Reply> {
    let (name, section) = match kind {
        Kind::Stream => return stream::step(buffer, row, cursor, limit),
        Kind::Hash => ("HSET", MEMBERS),
        Kind::Set => ("SADD", MEMBERS),
        Kind::List => ("RPUSH", MEMBERS),
        // The other section still has the members of a removed range, until they are swept.
        Kind::SortedSet => ("ZADD", INDEX),
    };
    let mut collection = buffer.collection(row, kind)?;
    let left = collection.len(section).saturating_sub(cursor.passed);
    let (rest, limit) = (cursor.rest(), limit.min(left));
    let elements = collection.range(section, &rest, Direction::Forward, 0, limit);
    collection.expect_found(elements.len(), limit);
    let next = elements.last().filter(|_| limit < left).map(|last| Cursor {
        start: successor(&last.name),
        passed: cursor.passed + limit,
        ..Cursor::default()
    });
    let (mut commands, mut bytes) = (Vec::<Command>::new(), 0);
    for words in words_of(kind, elements) {
        let added: usize = words.iter().map(Bytes::len).sum();
        bytes += added;
        match commands.last_mut().filter(|_| bytes <= GROUP_BYTES_MAX) {
            Some(last) => last.extend(words),
            None => {
                commands.push(command(name, [key_of(row)].into_iter().chain(words)));
                bytes = added;
            }
        }
    }
    Ok(Step { commands, next })
}

/// Returns the arguments that add each element.
fn words_of(kind: Kind, elements: Vec<Element>) -> Vec<Vec<Bytes>> {
    let words_of_one = match kind {
        // A hash that is small enough to have an order fits one step.
        Kind::Hash => return in_order(elements).map(Vec::from).collect(),
        Kind::Set => |it: Element| vec![member_of(&it.name)],
        Kind::SortedSet => score_and_member,
        Kind::List | Kind::Stream => |it: Element| vec![it.value],
    };
    elements.into_iter().map(words_of_one).collect()
}

impl Cursor {
    pub(super) fn rest(&self) -> Span {
        Span {
            start: self.start.clone(),
            end: None,
        }
    }
}

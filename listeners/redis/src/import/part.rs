//! The parts in which an import receives a key, and the commands that store them.

use bytes::Bytes;

use crate::commands::{Call, resolve, restore};
use crate::reply::Reply;
use crate::transaction::Buffer;

/// The meaning of a part's words. The parts of a stream must come in this order, group by group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartKind {
    /// A string's value, which is its only part.
    String,
    /// Fields of a hash, each before its value.
    Fields,
    /// Members of a set.
    Members,
    /// The next elements of a list.
    Items,
    /// Members of a sorted set, each after its score.
    Scores,
    /// The ID of a stream's next entry, and its fields and values.
    Entry,
    /// A stream's last ID, the number of entries ever added, and the greatest deleted ID.
    StreamState,
    /// A group's name, its last delivered ID, and the number of entries read or -1.
    Group,
    /// A group, one of its consumers, and the idle time in milliseconds.
    Consumer,
    /// A group, a consumer, an ID, the number of deliveries, and the idle time in milliseconds.
    Pending,
}

/// A part of a key's contents.
#[derive(Debug)]
pub struct Part {
    /// The meaning of the words.
    pub kind: PartKind,
    /// The contents, as Redis's commands take them.
    pub words: Vec<Bytes>,
}

impl Part {
    /// Returns the words of each element.
    pub fn elements(&self) -> impl Iterator<Item = &[Bytes]> {
        self.words.chunks(match self.kind {
            PartKind::Members | PartKind::Items => 1,
            PartKind::Fields | PartKind::Scores => 2,
            _ => usize::MAX,
        })
    }

    /// Returns the size in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        bytes_of(&self.words)
    }
}

pub(super) fn bytes_of(words: &[Bytes]) -> usize {
    size_of_val(words) + words.iter().map(Bytes::len).sum::<usize>()
}

impl PartKind {
    /// Adds one element to the collection in `row`. Returns false if its command refuses it.
    pub(super) fn store(self, buffer: &mut Buffer<'_>, row: &Bytes, words: &[Bytes]) -> bool {
        let args = |name: &'static str| [&[name.into(), row.clone()], words].concat();
        let mut call = |args: Vec<Bytes>| Ok(Call::of_args(resolve(&args)?, args).run(buffer));
        let outcome = match self {
            Self::String => return false,
            Self::Fields => call(args("hset")),
            Self::Members => call(args("sadd")),
            Self::Items => call(args("rpush")),
            Self::Scores => call(args("zadd")),
            Self::Entry => call(args("xadd")),
            Self::StreamState => restore::state(buffer, &args("state")),
            Self::Group => restore::group(buffer, &args("group")),
            Self::Consumer => restore::consumer(buffer, &args("consumer")),
            Self::Pending => restore::pending(buffer, &args("pending")),
        };
        !matches!(outcome, Err(_) | Ok(Reply::Error(..)))
    }
}

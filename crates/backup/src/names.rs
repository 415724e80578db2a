//! The names of a backup's objects, relative to the cluster's directory.
//!
//! A name holds all that planning needs, so that a listing is enough to plan. Numbers are padded,
//! because a bucket can list from a name onward.

use std::fmt;

use catena_proto::ids::{Epoch, NodeId, Seq, ShardId};

/// The directory of the checkpoints.
pub(crate) const CHECKPOINTS: &str = "nodes";
/// The directory of the [`ConfigName`]s.
pub(crate) const CONFIGS: &str = "config";

/// The name of an object within its shard's directory for that kind of object.
pub(crate) trait ShardObject: fmt::Display + Sized {
    const DIRECTORY: &'static str;

    /// Parses a file name. Returns `None` for a foreign object.
    fn parse(name: &str) -> Option<Self>;

    fn directory(shard: ShardId) -> String {
        format!("{}/{}", shard_directory(shard), Self::DIRECTORY)
    }

    fn path(&self, shard: ShardId) -> String {
        format!("{}/{self}", Self::directory(shard))
    }
}

/// Parses `N` numbers, and accepts them only if `build` prints them as `name` again.
fn parse<const N: usize, T: fmt::Display>(
    name: &str,
    build: impl FnOnce([u64; N]) -> T,
) -> Option<T> {
    let numbers: Option<Vec<u64>> = name.split('-').map(|part| part.parse().ok()).collect();
    Some(build(numbers?.try_into().ok()?)).filter(|parsed| parsed.to_string() == name)
}

/// Returns a name that sorts just before the segments and copies at `seq` or later.
pub(crate) fn list_offset(recovered: Epoch, seq: Seq) -> String {
    format!("{:013}-{:016}", recovered.get(), seq.get())
}

/// Returns the directory of a shard's objects.
pub(crate) fn shard_directory(shard: ShardId) -> String {
    format!("shard-{shard}")
}

/// Parses the result of [`shard_directory`].
pub(crate) fn parse_shard_directory(name: &str) -> Option<ShardId> {
    let shard = ShardId::new(name.strip_prefix("shard-")?.parse().ok()?);
    Some(shard).filter(|shard| shard_directory(*shard) == name)
}

/// A position in a log, after the epoch of the recovery that it belongs to.
pub(crate) type Position = (Epoch, Seq);

/// The last record of a shard that a merge has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Seal {
    pub(crate) seq: Seq,
    pub(crate) shard: ShardId,
    pub(crate) recovered: Epoch,
}

impl Seal {
    pub(crate) const fn position(self) -> Position {
        (self.recovered, self.seq)
    }
}

/// A log segment: the committed records in (`after`, `last`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    /// The chain's latest recovery with data loss. Positions are comparable only within one.
    pub(crate) recovered: Epoch,
    pub(crate) last: Seq,
    pub(crate) after: Seq,
    /// Every write that was acknowledged before this Unix time is at or before `last`.
    pub(crate) complete_ms: u64,
    /// The shard that a split record creates. Such a record is a segment of its own.
    pub(crate) child: Option<ShardId>,
    /// The seal that a merge record follows. Such a record is a segment of its own too.
    pub(crate) merged: Option<Seal>,
}

impl SegmentName {
    pub(crate) const fn position(self) -> Position {
        (self.recovered, self.last)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = list_offset(self.recovered, self.last);
        write!(f, "{start}-{}-{}", self.after, self.complete_ms)?;
        self.child.map_or(Ok(()), |child| write!(f, "-{child}"))?;
        self.merged.map_or(Ok(()), |seal| {
            write!(f, "-{}-{}-{}", seal.shard, seal.recovered, seal.seq)
        })
    }
}

impl ShardObject for SegmentName {
    const DIRECTORY: &'static str = "log";

    fn parse(name: &str) -> Option<Self> {
        let build = |[recovered, last, after, complete_ms]: [u64; 4], child| Self {
            recovered: Epoch::new(recovered),
            last: Seq::new(last),
            after: Seq::new(after),
            complete_ms,
            child,
            merged: None,
        };
        let merge = |[numbers @ .., shard, recovered, seq]: [u64; 7]| Self {
            merged: Some(Seal {
                seq: Seq::new(seq),
                shard: ShardId::new(shard),
                recovered: Epoch::new(recovered),
            }),
            ..build(numbers, None)
        };
        let split = |[numbers @ .., child]: [u64; 5]| build(numbers, Some(ShardId::new(child)));
        let parsed = parse(name, |numbers| build(numbers, None)).or_else(|| parse(name, split));
        let parsed = parsed.or_else(|| parse(name, merge));
        parsed.filter(|name| {
            name.after < name.last && name.merged.is_none_or(|seal| seal.seq < name.last)
        })
    }
}

/// The identity of a full copy, finished or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyId {
    pub(crate) recovered: Epoch,
    /// No part is older than this position, so a replay starts after it.
    pub(crate) floor: Seq,
    pub(crate) started_ms: u64,
}

impl CopyId {
    const fn new(recovered: u64, floor: u64, started_ms: u64) -> Self {
        Self {
            recovered: Epoch::new(recovered),
            floor: Seq::new(floor),
            started_ms,
        }
    }
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = list_offset(self.recovered, self.floor);
        write!(f, "{start}-{}", self.started_ms)
    }
}

/// The manifest of a finished full copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyName {
    pub(crate) id: CopyId,
    /// The position of the newest part. The copy is consistent once a replay has reached it.
    pub(crate) ceiling: Seq,
    /// The Unix time at which the last part was read: the earliest time that the copy can restore.
    pub(crate) finished_ms: u64,
    /// The total size of the parts.
    pub(crate) bytes: u64,
}

impl fmt::Display for CopyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, ceiling) = (self.id, self.ceiling);
        write!(f, "{id}-{ceiling}-{}-{}", self.finished_ms, self.bytes)
    }
}

impl ShardObject for CopyName {
    const DIRECTORY: &'static str = "copies";

    fn parse(name: &str) -> Option<Self> {
        parse(
            name,
            |[recovered, floor, started, ceiling, finished_ms, bytes]| Self {
                id: CopyId::new(recovered, floor, started),
                ceiling: Seq::new(ceiling),
                finished_ms,
                bytes,
            },
        )
    }
}

/// A part of a full copy: consecutive rows, all as of the position `applied`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartName {
    pub(crate) copy: CopyId,
    pub(crate) number: u64,
    pub(crate) applied: Seq,
    /// A checksum of the contents, so that two writers of one copy never replace each other's parts.
    pub(crate) tag: u64,
}

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (copy, number) = (self.copy, self.number);
        write!(f, "{copy}-{number}-{}-{}", self.applied, self.tag)
    }
}

impl ShardObject for PartName {
    const DIRECTORY: &'static str = "rows";

    fn parse(name: &str) -> Option<Self> {
        parse(name, |[recovered, floor, started, number, applied, tag]| {
            Self {
                copy: CopyId::new(recovered, floor, started),
                number,
                applied: Seq::new(applied),
                tag,
            }
        })
    }
}

/// One version of the cluster's shards, settings and users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConfigName {
    /// One more than the number of the newest object that the writer found.
    pub(crate) number: u64,
    pub(crate) written_ms: u64,
    pub(crate) node: NodeId,
}

impl fmt::Display for ConfigName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{}-{}", self.number, self.written_ms, self.node)
    }
}

impl ConfigName {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        parse(name, |[number, written_ms, node]| Self {
            number,
            written_ms,
            node: NodeId::new(node),
        })
    }

    pub(crate) fn path(&self) -> String {
        format!("{CONFIGS}/{self}")
    }
}

pub(crate) fn checkpoint_path(node: NodeId) -> String {
    format!("{CHECKPOINTS}/{node}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_stored_form() {
        let segment = "0000000000002-0000000000000090-41-1700000000123";
        let parsed = SegmentName::parse(segment).expect("a segment");
        assert_eq!((parsed.after.get(), parsed.last.get()), (41, 90));
        let path = parsed.path(ShardId::new(7));
        assert_eq!(path, format!("shard-7/log/{segment}"));
        let split = SegmentName::parse("0000000000002-0000000000000091-90-1700000000123-8");
        assert_eq!(split.and_then(|name| name.child), Some(ShardId::new(8)));
        let merge = SegmentName::parse("0000000000002-0000000000000093-92-1700000000123-8-3-92");
        let seal = merge.and_then(|name| name.merged).expect("a merge record");
        assert_eq!((seal.shard.get(), seal.recovered.get()), (8, 3));
        let copy = CopyName::parse("0000000000002-0000000000000041-5-50-6-700").expect("a copy");
        assert_eq!((copy.ceiling.get(), copy.finished_ms), (50, 6));
        let part = PartName::parse("0000000000002-0000000000000041-5-3-44-9").expect("a part");
        assert_eq!((part.copy, part.number), (copy.id, 3));
        assert_eq!(
            ConfigName::parse("0000000004-5-6").map(|c| c.number),
            Some(4)
        );
    }

    #[test]
    fn foreign_names_are_ignored() {
        for name in [
            "",
            ".DS_Store",
            "2-90-41-1",
            "0000000000002-0000000000000090-41-1.tmp",
            "0000000000002-0000000000000090-90-1",
        ] {
            assert_eq!(SegmentName::parse(name), None, "{name}");
        }
    }
}

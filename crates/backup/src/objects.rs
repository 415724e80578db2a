//! The contents of a backup's objects: Protocol Buffers in a checksummed envelope.
//!
//! This is a stored format. Field numbers must not change.

use bytes::{BufMut, Bytes};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::message::StateRow;
use catena_proto::record::{Group, ORIGIN_NONE};
use catena_proto::wire;
use prost::Message;

const MAGIC: &[u8; 7] = b"CATBKUP";
/// The format version: the protocol level that introduced it.
pub(crate) const FORMAT: u8 = 3;
/// The format of a manifest with transactions, which an older release would ignore.
const FORMAT_TRANSACTIONS: u8 = 4;
/// The format of a segment with a seal or a merge record, and of a config with retired shards.
pub(crate) const FORMAT_MERGES: u8 = 5;
/// The magic bytes, the format version and the checksum.
const HEADER_BYTES: usize = MAGIC.len() + 1 + 4;
/// The size above which an object is not downloaded. The manifest of a 4 TiB shard comes close.
pub(crate) const OBJECT_BYTES_MAX: u64 = 64 << 20;

/// The checksum covers the path too, so that an object under another name is corrupt.
fn checksum(path: &str, payload: &[u8]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(path.as_bytes());
    crc.update(payload);
    crc.finalize().to_le_bytes()
}

/// Wraps `payload` in the envelope for `path`.
pub(crate) fn seal(path: &str, format: u8, payload: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(HEADER_BYTES + payload.len());
    out.put_slice(MAGIC);
    out.put_u8(format);
    out.put_slice(&checksum(path, payload));
    out.put_slice(payload);
    out.into()
}

/// The reason why an object is corrupt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("it does not start like a backup object")]
    Magic,
    #[error("it has format {0}, and this release reads formats {FORMAT} to {FORMAT_MERGES}")]
    Format(u8),
    #[error("its checksum does not match")]
    Checksum,
    #[error(transparent)]
    Payload(#[from] prost::DecodeError),
}

/// Checks the envelope and decodes its payload.
pub(crate) fn open<M: Message + Default>(path: &str, bytes: &Bytes) -> Result<M, OpenError> {
    if bytes.len() < HEADER_BYTES || !bytes.starts_with(MAGIC) {
        return Err(OpenError::Magic);
    }
    let format = bytes[MAGIC.len()];
    if !(FORMAT..=FORMAT_MERGES).contains(&format) {
        return Err(OpenError::Format(format));
    }
    let payload = bytes.slice(HEADER_BYTES..);
    if bytes[MAGIC.len() + 1..HEADER_BYTES] != checksum(path, &payload) {
        return Err(OpenError::Checksum);
    }
    Ok(M::decode(payload)?)
}

/// A log segment.
#[derive(Message)]
pub(crate) struct Segment {
    /// The name of the segment that this one continues; empty at the start of a log.
    #[prost(string, tag = "1")]
    pub(crate) previous: String,
    /// The node that wrote the segment.
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    /// A Unix time by which all of the records were committed.
    #[prost(uint64, tag = "3")]
    pub(crate) read_ms: u64,
    #[prost(message, repeated, tag = "4")]
    pub(crate) groups: Vec<Records>,
    /// A Unix time before which none of the records was acknowledged; 0 from catena 0.3.
    #[prost(uint64, tag = "5")]
    pub(crate) pending_until_ms: u64,
    /// For a merge record, the name of the right shard's segment with the seal, if there is one.
    #[prost(string, tag = "6")]
    pub(crate) seal: String,
}

/// A group of records, encoded as in a node's log.
#[derive(Message)]
pub(crate) struct Records {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    last: u64,
    #[prost(bytes = "bytes", tag = "3")]
    records: Bytes,
}

impl From<Group> for Records {
    fn from(group: Group) -> Self {
        Self {
            first: group.first.get(),
            last: group.last.get(),
            records: group.records,
        }
    }
}

impl From<Records> for Group {
    fn from(stored: Records) -> Self {
        Self {
            origin: ORIGIN_NONE,
            first: Seq::new(stored.first),
            last: Seq::new(stored.last),
            records: stored.records,
        }
    }
}

/// A part of a full copy. It covers the keys after the previous part's last row, up to its own last
/// row, or to the end of the shard if it is the last part.
#[derive(Message)]
pub(crate) struct Part {
    #[prost(message, repeated, tag = "1")]
    pub(crate) rows: Vec<Row>,
    #[prost(bool, tag = "2")]
    pub(crate) is_last: bool,
    /// The shard's log time at the part's position.
    #[prost(uint64, tag = "3")]
    pub(crate) log_time: u64,
    /// The end of the shard's range when the part was read; `None` in the last shard.
    #[prost(bytes = "vec", optional, tag = "4")]
    pub(crate) end: Option<Vec<u8>>,
    /// A position at or after the split, if any, that set `end`.
    #[prost(uint64, tag = "5")]
    pub(crate) end_since: u64,
}

impl Part {
    /// Returns true if no later part covers `key` or a key before it.
    pub(crate) fn covers_up_to(&self, key: &[u8]) -> bool {
        self.is_last || self.rows.last().is_some_and(|row| *row.key >= *key)
    }
}

#[derive(Message)]
pub(crate) struct Row {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(uint64, tag = "3")]
    version: u64,
    /// The deadline in log time.
    #[prost(uint64, optional, tag = "4")]
    expires: Option<u64>,
}

impl Row {
    pub(crate) const fn key(&self) -> &Bytes {
        &self.key
    }
}

impl From<StateRow> for Row {
    fn from(row: StateRow) -> Self {
        Self {
            key: row.key,
            value: row.value,
            version: row.version.get(),
            expires: row.expires.map(LogTime::get),
        }
    }
}

impl From<Row> for StateRow {
    fn from(row: Row) -> Self {
        Self {
            key: row.key,
            value: row.value,
            version: Seq::new(row.version),
            expires: row.expires.map(LogTime::new),
        }
    }
}

/// The manifest of a full copy. It is written last, once the log has reached the copy's ceiling.
#[derive(Clone, Message)]
pub(crate) struct Manifest {
    /// The names of the parts, in key order.
    #[prost(string, repeated, tag = "1")]
    pub(crate) parts: Vec<String>,
    /// The node that finished the copy.
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    /// The name of the newest copy that the node knew; empty in the first.
    #[prost(string, tag = "3")]
    pub(crate) previous: String,
    /// The end of the keys that the copy covers; `None` if it reaches the end of the key space.
    #[prost(bytes = "vec", optional, tag = "4")]
    pub(crate) end: Option<Vec<u8>>,
    /// The open prepares and decisions at one position between the copy's floor and its ceiling.
    #[prost(message, repeated, tag = "5")]
    pub(crate) open: Vec<OpenTransaction>,
    /// The latest position in each shard that a resolve or forget up to that position names.
    #[prost(message, repeated, tag = "6")]
    pub(crate) dependencies: Vec<wire::LogPosition>,
}

impl Manifest {
    /// Returns the oldest format that can hold the manifest.
    pub(crate) const fn format(&self) -> u8 {
        if self.open.is_empty() && self.dependencies.is_empty() {
            FORMAT
        } else {
            FORMAT_TRANSACTIONS
        }
    }
}

/// A prepare or decision, encoded as in a node's log.
#[derive(Clone, Message)]
pub(crate) struct OpenTransaction {
    #[prost(uint64, tag = "1")]
    pub(crate) seq: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) record: Bytes,
}

/// A node's progress, replaced after every round. It shows how current the backup of an idle shard
/// is, and reveals the loss of the newest objects.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Checkpoint {
    #[prost(message, repeated, tag = "1")]
    pub(crate) shards: Vec<ShardCheckpoint>,
    /// The name of the newest config object that the node knows.
    #[prost(string, tag = "2")]
    pub(crate) config: String,
    /// The node may have deleted the objects that only times before this one need.
    #[prost(uint64, tag = "3")]
    pub(crate) cutoff_ms: u64,
    /// The splits that the node knows to be in the backup. Only writers read them.
    #[prost(message, repeated, tag = "4")]
    pub(crate) splits: Vec<Split>,
    /// The range deletes and restores that the node has recorded, oldest first.
    #[prost(message, repeated, tag = "5")]
    pub(crate) operations: Vec<wire::RecordedOperation>,
}

/// A split record in the backup, and the state of the parent's backup when it was uploaded.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Split {
    #[prost(uint64, tag = "1")]
    pub(crate) child: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) parent: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) recovered: u64,
    /// The position of the record.
    #[prost(uint64, tag = "4")]
    pub(crate) position: u64,
    /// The parent's log has no gap from this position to the record.
    #[prost(uint64, tag = "5")]
    pub(crate) log_start: u64,
    /// True if that log follows a finished copy of the parent.
    #[prost(bool, tag = "6")]
    pub(crate) has_copy: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShardCheckpoint {
    #[prost(uint64, tag = "1")]
    pub(crate) shard: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) recovered: u64,
    /// The end of the log in the backup.
    #[prost(uint64, tag = "3")]
    pub(crate) position: u64,
    /// Every write that was acknowledged before this Unix time is at or before `position`.
    #[prost(uint64, tag = "4")]
    pub(crate) complete_ms: u64,
    /// The name of the segment that ends at `position`, if there is one.
    #[prost(string, tag = "5")]
    pub(crate) segment: String,
    /// The name of the newest finished copy, if there is one.
    #[prost(string, tag = "6")]
    pub(crate) copy: String,
    /// The shard's first key. Without masters, no config object may have the shard yet.
    #[prost(bytes = "vec", tag = "7")]
    pub(crate) start: Vec<u8>,
    /// The records after `position` that are not uploaded, because they only advance log time.
    #[prost(message, optional, tag = "8")]
    pub(crate) idle: Option<Idle>,
    /// The log has no gap from here to `position`. Absent from catena 0.3, like the next field.
    #[prost(uint64, optional, tag = "9")]
    pub(crate) log_start: Option<u64>,
    /// The latest Unix time to which the shard can be restored; 0 if there is none.
    #[prost(uint64, optional, tag = "10")]
    pub(crate) restorable_ms: Option<u64>,
    /// The epoch of the chain's config; 0 below level 5, and once the shard has been merged.
    #[prost(uint64, tag = "11")]
    pub(crate) epoch: u64,
    /// The end of that config's keys. It shows a merge that no config object has yet.
    #[prost(bytes = "vec", optional, tag = "12")]
    pub(crate) end: Option<Vec<u8>>,
    /// The latest jumps of the writer's wall clock, oldest first. Releases before 0.6 ignore them.
    #[prost(message, repeated, tag = "13")]
    pub(crate) jumps: Vec<ClockJump>,
    /// The step of the clock that a later one may undo, also under another writer: a jump, or the
    /// time between two writers, which may hide a jump forward. Only writers read it.
    #[prost(message, optional, tag = "14")]
    pub(crate) open_step: Option<ClockJump>,
}

/// Two consecutive rounds of a shard's tail, between which the wall clock has jumped.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct ClockJump {
    #[prost(message, required, tag = "1")]
    pub(crate) before: ClockReading,
    #[prost(message, required, tag = "2")]
    pub(crate) after: ClockReading,
    /// The size by the monotonic clock, if one process ran both rounds. Negative is backward.
    #[prost(sint64, optional, tag = "3")]
    pub(crate) measured_ms: Option<i64>,
}

/// The Unix time of a round, the shard's commit point, and the number of the newest config object.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct ClockReading {
    #[prost(uint64, tag = "1")]
    pub(crate) wall_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) commit: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) config: u64,
}

impl ShardCheckpoint {
    /// Returns the last position that the writer has read.
    pub(crate) fn reached(&self) -> Seq {
        Seq::new(self.idle.map_or(self.position, |idle| idle.last))
    }

    pub(crate) fn restorable_until_ms(&self) -> u64 {
        let with_copy = (!self.copy.is_empty()).then_some(self.complete_ms);
        self.restorable_ms.or(with_copy).unwrap_or(0)
    }
}

/// Consecutive records that change no key, during which log time followed the wall clock.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Idle {
    /// The position of the last record.
    #[prost(uint64, tag = "1")]
    pub(crate) last: u64,
    /// The log time of the last record.
    #[prost(uint64, tag = "2")]
    pub(crate) log_time: u64,
    /// The Unix time of the last record.
    #[prost(uint64, tag = "3")]
    pub(crate) wall_ms: u64,
    /// The Unix time less the log time, at the first record.
    #[prost(int64, tag = "4")]
    pub(crate) offset_ms: i64,
    /// False if the last record has no timestamp, so that `wall_ms` is the time of its read.
    #[prost(bool, tag = "5")]
    pub(crate) has_timestamp: bool,
}

/// The facts about its backup that a node keeps on its own disk, for a start without the store.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LocalState {
    /// The address of the store that the other fields describe, without credentials.
    #[prost(string, tag = "1")]
    pub(crate) store: String,
    /// The Unix time at which the node first had this store.
    #[prost(uint64, tag = "2")]
    pub(crate) since_ms: u64,
    /// A Unix time to which all of the node's shards were restorable; 0 if there is none.
    #[prost(uint64, tag = "3")]
    pub(crate) restorable_ms: u64,
    /// The mount point under which the node has seen the backup, if the store is a directory.
    #[prost(string, optional, tag = "4")]
    pub(crate) mount_point: Option<String>,
    /// True if the node has written its checkpoint.
    #[prost(bool, tag = "5")]
    pub(crate) has_checkpoint: bool,
    /// Absent from releases before 0.6.
    #[prost(message, optional, tag = "6")]
    pub(crate) clock: Option<RetentionClock>,
}

/// The Unix time by which objects expire: the slowest of the wall clock's recent settings.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct RetentionClock {
    /// The time by the slowest setting in the previous and the current period.
    #[prost(uint64, tag = "1")]
    pub(crate) now_ms: u64,
    /// The time by the slowest setting in the current period.
    #[prost(uint64, tag = "2")]
    pub(crate) next_ms: u64,
    /// The age of the current period, which lasts as long as the retention.
    #[prost(uint64, tag = "3")]
    pub(crate) period_ms: u64,
    /// The monotonic time to which the other fields belong.
    #[prost(uint64, tag = "4")]
    pub(crate) monotonic_ms: u64,
}

/// One version of the cluster's shards, settings and users.
#[derive(Message)]
pub(crate) struct Config {
    /// The name of the newest config object that the writer found; empty in the first.
    #[prost(string, tag = "1")]
    pub(crate) previous: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) cluster: Option<wire::ClusterConfig>,
    #[prost(message, optional, tag = "3")]
    pub(crate) access: Option<wire::AccessTable>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_changed_byte_truncation_or_other_path_is_corrupt() {
        let manifest = Manifest {
            parts: vec!["a".into()],
            node: 2,
            ..Manifest::default()
        };
        let sealed = seal("x", manifest.format(), &manifest.encode_to_vec());
        assert_eq!(open::<Manifest>("x", &sealed).expect("intact").node, 2);
        assert!(open::<Manifest>("y", &sealed).is_err());
        for at in 0..sealed.len() {
            let mut changed = sealed.to_vec();
            changed[at] ^= 1;
            assert!(open::<Manifest>("x", &changed.into()).is_err(), "{at}");
            assert!(open::<Manifest>("x", &sealed.slice(..at)).is_err(), "{at}");
        }
    }
}

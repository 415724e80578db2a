//! Request parameters: read consistency levels and scan ranges.

use bytes::Bytes;
use catena_proto::config::key_after;
use catena_proto::ids::Seq;

/// What a read must guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The newest acknowledged state.
    #[default]
    Linearizable,
    /// Any committed state that is at most this old; `None` sets no bound.
    Stale {
        /// The greatest lag allowed, in milliseconds.
        lag_ms_max: Option<u64>,
    },
    /// Any committed state with everything in it that this client has written or read so far in the key's shard: nobody
    /// misses his own writes, and no later read shows less than an earlier one. It needs no lease either.
    Seen,
    /// Any committed state of the key's shard that has come as far as this version, which a write or read in that shard
    /// has told: in another program, say. What reads more than one shard by it is refused: versions of shards have
    /// nothing to do with each other.
    AtLeast(Seq),
}

/// What a scan visits, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// First key; empty is the beginning of the key space.
    pub start: Bytes,
    /// First key beyond; `None` is the end of the key space.
    pub end: Option<Bytes>,
    /// Most rows returned; `None` for all.
    pub limit: Option<u64>,
    /// From the last key to the first.
    pub reverse: bool,
    /// What each page must guarantee.
    pub consistency: Consistency,
    /// Values are left out.
    pub keys_only: bool,
    /// All rows of a shard are of one moment, and not each page of its own. When the node that holds the moment goes away,
    /// the next page is [`Cause::Interrupted`](crate::Cause::Interrupted), and after it the shard's rows come anew, those
    /// that were there before too. It goes forwards, and without a limit.
    pub one_moment: bool,
}

/// What a read of several shards is told that names a version ([`Consistency::AtLeast`]).
pub(crate) fn of_one_shard(why: &str) -> String {
    format!("{why}, and a version counts in one of them; read each shard by itself")
}

impl ScanRange {
    /// Whether every key there is lies in it.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.start.is_empty() && self.end.is_none()
    }

    /// Every key.
    #[must_use]
    pub fn all() -> Self {
        Self::between(Bytes::new(), None)
    }

    /// Keys from `start` (inclusive) to `end` (exclusive; `None` is the end of the key space).
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: Option<Bytes>) -> Self {
        Self {
            start: start.into(),
            end,
            limit: None,
            reverse: false,
            consistency: Consistency::Linearizable,
            keys_only: false,
            one_moment: false,
        }
    }

    /// Keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start: Bytes = prefix.into();
        let end = prefix_end(&start);
        Self::between(start, end)
    }

    /// From the last key to the first.
    #[must_use]
    pub fn reversed(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// At most `rows` rows.
    #[must_use]
    pub fn limited(mut self, rows: u64) -> Self {
        self.limit = Some(rows);
        self
    }

    /// Without values.
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Only rows that come behind `key`, the last one of an earlier page: above it, or below it if the range is
    /// [`ScanRange::reversed`] already.
    #[must_use]
    pub fn after(mut self, key: &[u8]) -> Self {
        if self.reverse {
            let below = Bytes::copy_from_slice(key);
            self.end = Some(self.end.map_or(below.clone(), |end| end.min(below)));
        } else {
            self.start = self.start.max(key_after(key));
        }
        self
    }

    /// All rows of a shard as they were at one moment; forwards only.
    #[must_use]
    pub fn snapshot(mut self) -> Self {
        self.one_moment = true;
        self
    }

    /// With what each page must guarantee.
    #[must_use]
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }
}

/// The first key after every key with this prefix; `None` when there is none.
fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let kept = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=kept].to_vec();
    end[kept] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_key_of_its_length() {
        assert_eq!(prefix_end(b"ab"), Some(Bytes::from_static(b"ac")));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(Bytes::from_static(b"b")));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }
}

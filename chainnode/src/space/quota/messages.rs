//! Messages between a node and the collector. A report is complete, so a new collector needs no
//! state from the previous one.

use bytes::Bytes;
use catena_proto::access::Name;
use catena_proto::range::KeyRange;

/// A node's use of all quotas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub(crate) prefixes: Vec<PrefixReport>,
    pub(crate) rates: Vec<RateReport>,
}

/// A node's use of one prefix. It includes the limit, because the collector's config may be older.
#[derive(Clone, Debug)]
pub(crate) struct PrefixReport {
    pub(crate) prefix: Bytes,
    pub(crate) limit_bytes: u64,
    pub(crate) evicts: bool,
    /// The cluster's use according to the last summary; 0 before the first.
    pub(crate) known_bytes: u64,
    /// The last [`Total::full_bytes`] that the node has received, also before a restart.
    pub(crate) full_bytes: u64,
    pub(crate) evicted_keys: u64,
    pub(crate) parts: Vec<Part>,
}

/// The keys of a prefix in one replica.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) range: KeyRange,
    pub(crate) bytes: u64,
    /// The growth since the previous report, without subtracting deletions.
    pub(crate) added_bytes: u64,
    /// The growth that the latest grant still allows.
    pub(crate) room_bytes: u64,
    pub(crate) is_head: bool,
    /// True if the replica may serve reads, which proves that it has not been replaced.
    pub(crate) has_lease: bool,
    /// True if the size is a first estimate, or lacks recent records.
    pub(crate) is_rough: bool,
    /// The relative weight of each byte when evictions are divided; 0 if nothing can be evicted.
    pub(crate) coldness: f64,
    /// The mean size of the row to which a byte belongs. Rows that are only sampled count as 0.
    pub(crate) row_bytes: u64,
    pub(crate) large_write: Option<LargeWrite>,
}

/// A write that waits because it needs much of its head's share of the room.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LargeWrite {
    pub(crate) bytes: u64,
    /// The size of the prefix that the write must not exceed.
    pub(crate) used_bytes_max: u64,
    /// The number of reports for which it has waited.
    pub(crate) age: u32,
}

/// The quantity that a user's limit counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Requests,
    Bytes,
}

impl Resource {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Bytes => "bytes",
        }
    }
}

/// A node's use of one limit of a user.
#[derive(Clone, Debug)]
pub(crate) struct RateReport {
    pub(crate) user: Name,
    pub(crate) resource: Resource,
    pub(crate) limit_per_s: u64,
    /// The amount since the previous report.
    pub(crate) spent: u64,
}

/// The response to a report. The default leaves everything as it was.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// The prefixes whose use is known.
    pub(crate) prefixes: Vec<PrefixSummary>,
    /// The shares, in the order of the report's rates.
    pub(crate) rates: Vec<RateShare>,
}

#[derive(Clone, Debug)]
pub(crate) struct PrefixSummary {
    pub(crate) prefix: Bytes,
    pub(crate) total: Total,
    /// The grants, in the order of the report's parts.
    pub(crate) grants: Vec<Grant>,
}

/// The use of a prefix in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub(crate) used_bytes: u64,
    /// The lowest use since the prefix reached its limit, or 0 if it is below. The margins count from
    /// here, because a limit may be set far below the use.
    pub(crate) full_bytes: u64,
    /// True if the prefix makes room by evicting.
    pub(crate) can_evict: bool,
    pub(crate) heads: u32,
    pub(crate) has_large_writes: bool,
    pub(crate) evicted_keys: u64,
}

impl Total {
    pub(crate) const fn is_refusing(self, limit_bytes: u64) -> bool {
        self.used_bytes >= limit_bytes && !self.can_evict
    }

    /// Returns true if the prefix refuses new data, or may do so before the next report.
    pub(crate) const fn is_low(self, limit_bytes: u64) -> bool {
        self.is_refusing(limit_bytes / 5 * 4)
    }
}

/// A head's share of a quota.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Grant {
    /// The size of the part beyond which new data waits for the next grant.
    pub(crate) ceiling_bytes: u64,
    /// The size of the part above which the head evicts.
    pub(crate) keep_bytes: u64,
    /// The room above the ceiling for the part's large write.
    pub(crate) extra_bytes: u64,
}

/// A node's share of a user's token bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateShare {
    pub(crate) balance: f64,
    pub(crate) refill_per_s: f64,
}

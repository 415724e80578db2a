//! The reason why a shard should be split.

use std::fmt;

use catena_proto::ids::NodeId;

/// The threshold of the scaling policy that a shard exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitReason {
    /// The shard holds more than the largest size.
    TooLarge {
        /// The shard's size.
        bytes: u64,
        /// The largest size.
        bytes_max: u64,
    },
    /// The shard gets many requests.
    Hot {
        /// The shard's reads and writes per second.
        requests_per_s: u64,
        /// The busiest member.
        node: NodeId,
        /// The amount by which that member's load exceeds the average node's.
        excess_percent: u64,
    },
}

impl SplitReason {
    /// Returns the name of the kind, for JSON output and metrics.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "too-large",
            Self::Hot { .. } => "hot",
        }
    }
}

/// Writes the text that follows "shard 1".
impl fmt::Display for SplitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::TooLarge { bytes, bytes_max } => write!(
                f,
                "is too large ({}, and the limit is {})",
                Size(bytes),
                Size(bytes_max)
            ),
            Self::Hot {
                requests_per_s,
                excess_percent: 0,
                ..
            } => write!(f, "is hot ({requests_per_s} requests/s)"),
            Self::Hot {
                requests_per_s,
                node,
                excess_percent,
            } => write!(
                f,
                "is hot ({requests_per_s} requests/s, and node {node} has {excess_percent} % more \
                 load than the average)"
            ),
        }
    }
}

/// A number of bytes that is displayed with a binary unit.
pub(crate) struct Size(pub(crate) u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(40, "TiB"), (30, "GiB"), (20, "MiB")];
        let fitting = units.into_iter().find(|(shift, _)| self.0 >> shift > 0);
        let (shift, unit) = fitting.unwrap_or((10, "KiB"));
        write!(f, "{:.1} {unit}", self.0 as f64 / (1_u64 << shift) as f64)
    }
}

//! The names of the workloads and the keys that each uses. `operations` defines their mixes.

use crate::keys::{Distribution, Keys};

/// The kind of operations to generate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Workload {
    /// Write a random key
    Put,
    /// Read a random key, linearizably
    Get,
    /// Half reads, half writes
    Mix,
    /// Read 100 rows, starting at a random key
    Scan,
    /// YCSB A: 50% reads, 50% updates
    YcsbA,
    /// YCSB B: 95% reads, 5% updates
    YcsbB,
    /// YCSB C: only reads
    YcsbC,
    /// YCSB D: 95% reads that prefer the latest keys, 5% inserts
    YcsbD,
    /// YCSB E: 95% scans of 1 to 100 rows, 5% inserts
    YcsbE,
    /// YCSB F: 50% reads, 50% read-modify-writes
    YcsbF,
    /// Write ascending keys that expire
    Expiring,
    /// Write a random key and increment the key bench/total, in one batch
    Orders,
    /// Write within a tenth of the keys, which moves to the next tenth every 20 s
    Moving,
}

impl Workload {
    /// Returns the name on the command line and in the result.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Mix => "mix",
            Self::Scan => "scan",
            Self::YcsbA => "ycsb-a",
            Self::YcsbB => "ycsb-b",
            Self::YcsbC => "ycsb-c",
            Self::YcsbD => "ycsb-d",
            Self::YcsbE => "ycsb-e",
            Self::YcsbF => "ycsb-f",
            Self::Expiring => "expiring",
            Self::Orders => "orders",
            Self::Moving => "moving",
        }
    }

    /// Returns true for YCSB's core workloads.
    #[must_use]
    pub const fn is_ycsb(self) -> bool {
        !self.only_writes() && !matches!(self, Self::Get | Self::Mix | Self::Scan)
    }

    /// Returns true if the workload needs no preloaded keys.
    #[must_use]
    pub const fn only_writes(self) -> bool {
        matches!(
            self,
            Self::Put | Self::Expiring | Self::Orders | Self::Moving
        )
    }

    /// Returns true if the workload adds keys to the preloaded ones.
    #[must_use]
    pub const fn inserts(self) -> bool {
        matches!(self, Self::YcsbD | Self::YcsbE)
    }

    /// Returns the workload's key space, with its default distribution if none is given.
    #[must_use]
    pub fn keys(self, count: u64, spread: bool, distribution: Option<Distribution>) -> Keys {
        let default = match self {
            Self::YcsbD => Distribution::Latest,
            _ if self.is_ycsb() => Distribution::Zipf,
            _ => Distribution::Uniform,
        };
        let keys = Keys::new(count, spread, distribution.unwrap_or(default));
        if self.is_ycsb() { keys.hashed() } else { keys }
    }
}

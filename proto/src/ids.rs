//! Newtypes for the protocol's identifiers, positions and counters.
//!
//! Protocol code never handles a bare `u64`, so the compiler catches swapped arguments.
//! `docs/concepts.md` defines the terms.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            /// Zero, which precedes the first value in use.
            pub const ZERO: Self = Self(0);

            /// Wraps a raw number, for conversion at an I/O boundary.
            #[must_use]
            pub const fn new(raw: u64) -> Self {
                Self(raw)
            }

            /// Returns the raw number, for conversion at an I/O boundary.
            #[must_use]
            pub const fn get(self) -> u64 {
                self.0
            }

            /// Returns the next value, saturating at `u64::MAX`.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

number! {
    /// The ID of a storage node, chosen by the operator and stable across restarts.
    NodeId
}
number! {
    /// The ID of a master, stable across restarts: its position in the list of masters, from 1.
    MasterId
}
number! {
    /// The ID of a shard: a contiguous key range that one chain replicates.
    ShardId
}
number! {
    /// The version of a chain's configuration. The masters increase it with each change to the
    /// chain (rule C1).
    Epoch
}
number! {
    /// A position in a shard's log, which also serves as a key's version. The head assigns
    /// positions consecutively from 1, unless a restore skips some; `Seq::ZERO` precedes the first
    /// record.
    Seq
}
number! {
    /// The version of the cluster configuration. It only orders deltas.
    ConfigVersion
}
number! {
    /// The version of the cluster settings.
    SettingsVersion
}
number! {
    /// A counter that increases when the masters are restored from a backup. Cluster configurations
    /// are ordered by (generation, version).
    Generation
}
number! {
    /// The ID of one run of a process. It never repeats on one disk and is unlikely to repeat
    /// across disks.
    Incarnation
}
number! {
    /// The ID of a session within its shard: the `seq` of the `OpenSession` record that created it.
    SessionId
}
number! {
    /// The number of a request within a session slot. Each new request in a slot has a higher
    /// number.
    RequestNo
}
number! {
    /// The number of a lease round within one head incarnation and epoch (rule R1).
    RoundNo
}
number! {
    /// A counter that increases whenever a replica's log is truncated. Disk completions of older
    /// generations are ignored (rule L3).
    LogGeneration
}
number! {
    /// A shard's replicated clock in milliseconds. It advances only with log records.
    LogTime
}

impl From<u64> for MasterId {
    /// Required by openraft's test suite, which creates IDs from numbers.
    fn from(raw: u64) -> Self {
        Self::new(raw)
    }
}

impl Seq {
    /// Returns true for the position before the first record.
    #[must_use]
    pub const fn is_zero(&self) -> bool {
        self.0 == 0
    }

    /// Returns the position `count` records after this one.
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }

    /// Returns the previous position, saturating at `Seq::ZERO`.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the number of records after `other` up to and including this one; 0 if `other` is
    /// later.
    #[must_use]
    pub const fn since(self, other: Self) -> u64 {
        self.0.saturating_sub(other.0)
    }
}

impl LogTime {
    /// Returns the log time `ms` milliseconds after this one.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns the time elapsed since `earlier`; zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> std::time::Duration {
        std::time::Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// A slot of a session. It has at most one request in flight and stores the latest result.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SlotNo(u16);

impl SlotNo {
    /// Wraps a raw slot number.
    #[must_use]
    pub const fn new(raw: u16) -> Self {
        Self(raw)
    }

    /// Returns the raw slot number.
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0
    }
}

impl fmt::Debug for SlotNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotNo({})", self.0)
    }
}

/// The error for a malformed cluster ID or disk ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a {what}: expected 32 hexadecimal digits, as printed by `catena status`")]
pub struct IdError {
    what: &'static str,
    text: String,
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u128);

        impl $name {
            /// Wraps 128 random bits supplied by the caller.
            #[must_use]
            pub const fn new(raw: u128) -> Self {
                Self(raw)
            }

            /// Returns the 128 bits.
            #[must_use]
            pub const fn get(self) -> u128 {
                self.0
            }

            /// Parses an ID from its big-endian bytes.
            ///
            /// # Errors
            /// `bytes` is not exactly 16 bytes long.
            pub fn from_slice(bytes: &[u8]) -> Result<Self, IdError> {
                match <[u8; 16]>::try_from(bytes) {
                    Ok(raw) => Ok(Self(u128::from_be_bytes(raw))),
                    Err(_) => Err(IdError { what: $what, text: format!("{} bytes", bytes.len()) }),
                }
            }

            /// Returns the ID as 16 big-endian bytes.
            #[must_use]
            pub const fn to_bytes(self) -> [u8; 16] {
                self.0.to_be_bytes()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({:032x})", stringify!($name), self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let bad = || IdError { what: $what, text: text.to_owned() };
                if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(bad());
                }
                u128::from_str_radix(text, 16).map(Self).map_err(|_| bad())
            }
        }

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let text = String::deserialize(from)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

hex_id! {
    /// The random ID of a node's data directory. A wiped directory gets a new ID (rule C4).
    DiskId, "disk id"
}
hex_id! {
    /// The random ID of a cluster. Every request between Catena processes carries it.
    ClusterId, "cluster id"
}

/// The creator of a record: the head's epoch and incarnation (rule L1).
///
/// (origin, seq) is unique forever; (epoch, seq) alone is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The epoch in which the head assigned the record's `seq`.
    pub epoch: Epoch,
    /// The incarnation of that head.
    pub incarnation: Incarnation,
}

/// The ID of one link handshake between two processes (rule L3). It is unique while either process
/// runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LinkId {
    /// The incarnation of the process that began the handshake (the predecessor or source).
    pub incarnation: Incarnation,
    /// The number of handshakes that this incarnation has started for the shard.
    pub no: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_ids_round_trip_and_reject_malformed_text() {
        let id = DiskId::new(0xabc);
        assert_eq!(id.to_string().parse::<DiskId>(), Ok(id));
        assert_eq!(DiskId::from_slice(&id.to_bytes()), Ok(id));
        assert!("abc".parse::<DiskId>().is_err());
        assert!(
            "+0000000000000000000000000000000"
                .parse::<DiskId>()
                .is_err()
        );
        assert!(ClusterId::from_slice(&[1, 2]).is_err());
    }

    #[test]
    fn seq_arithmetic_starts_and_saturates_at_zero() {
        assert_eq!(Seq::ZERO.next(), Seq::new(1));
        assert_eq!(Seq::new(9).since(Seq::new(4)), 5);
        assert_eq!(Seq::new(4).since(Seq::new(9)), 0);
        assert_eq!(Seq::ZERO.prev(), Seq::ZERO);
    }
}

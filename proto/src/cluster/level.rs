//! Protocol versioning for rolling upgrades: which messages, records and commands a cluster may
//! use.
//!
//! During an upgrade, processes of two releases run together. On every connection, each process
//! declares the range of protocol *levels* that it supports, and a peer without a common level is
//! rejected. The masters store the highest level that **every** process supports in the cluster
//! config; it never decreases. Code that writes anything the previous release cannot read must
//! check that level first.
//!
//! A release adds at most one level, and runs only at its own and the one before. An older cluster
//! is stopped for its upgrade. `docs/internals/architecture.md` explains how to add to a level.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(u32);

impl Level {
    /// The level of catena 0.1, which is assumed for a process that declares no range.
    pub const RELEASE_0_1: Self = Self(1);
    /// The level of catena 0.2.
    pub const RELEASE_0_2: Self = Self(2);
    /// The level of catena 0.3.
    pub const RELEASE_0_3: Self = Self(3);
    /// The level of catena 0.4.
    pub const RELEASE_0_4: Self = Self(4);
    /// The level of catena 0.5.
    pub const RELEASE_0_5: Self = Self(5);
    /// The level of catena 0.6.
    pub const RELEASE_0_6: Self = Self(6);
    /// The level of catena 0.7. It adds what 0.6 would misread or reject:
    ///
    /// - the number of replicas beside the floors, a floor that follows it, and `SetReplicas` and
    ///   `CreateGrowing` in the masters' log;
    /// - the version target of a recovery: in a chain's config, a replica's metadata, split records
    ///   and seals;
    /// - the refusal of a placement removal beside a permit to stop;
    /// - `CreateGrouped` in the masters' log, an automatic largest size of a shard, and an
    ///   operator's order in their ledger;
    /// - the trees of Redis collections;
    /// - the mode of a standby or a former primary, in the config and in the masters' log;
    /// - `RaiseLevel` from below level 6 in the log of frozen masters.
    pub const RELEASE_0_7: Self = Self(7);

    /// The oldest level at which this build runs: that of the previous release. It still reads what
    /// was stored at every lower one.
    pub const OLDEST: Self = Self::RELEASE_0_6;
    /// The newest level that this build supports.
    pub const NEWEST: Self = Self::RELEASE_0_7;

    /// Wraps a raw number. Zero, the value of an absent wire field, means the first level.
    #[must_use]
    pub const fn new(raw: u32) -> Self {
        if raw == 0 {
            Self::RELEASE_0_1
        } else {
            Self(raw)
        }
    }

    /// Returns the raw number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::RELEASE_0_1
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

const _: () = assert!(Level::OLDEST.0 <= Level::NEWEST.0);

/// The protocol levels that a process supports, which it declares on each connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolRange {
    /// The release of the process, for error messages.
    pub program: String,
    /// The oldest supported level.
    pub oldest: Level,
    /// The newest supported level.
    pub newest: Level,
}

/// The error for two processes without a usable common protocol level. It names the one to upgrade.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncompatibleProtocol {
    /// The remote process is too old.
    #[error(
        "{who} runs catena {theirs}, which supports up to level {speaks}; this process runs \
         catena {ours} and needs level {needed}: upgrade {who}"
    )]
    TooOld {
        /// The name of the remote process, such as `node 2`.
        who: String,
        /// The release that the remote process runs.
        theirs: String,
        /// The newest level that the remote process supports.
        speaks: Level,
        /// The release that this process runs.
        ours: String,
        /// The required level.
        needed: Level,
    },
    /// The local process is too old.
    #[error(
        "{who} runs catena {theirs}, which needs level {needed}; this process runs catena \
         {ours} and supports up to level {speaks}: upgrade this process"
    )]
    TooNew {
        /// The name of the remote process, such as `node 2`.
        who: String,
        /// The release that the remote process runs.
        theirs: String,
        /// The oldest level that the remote process supports.
        needed: Level,
        /// The release that this process runs.
        ours: String,
        /// The newest level that the local process supports.
        speaks: Level,
    },
}

impl ProtocolRange {
    /// Returns the range that this build supports, labeled with the release `version`.
    #[must_use]
    pub fn of_this_build(version: &str) -> Self {
        Self {
            program: version.to_owned(),
            oldest: Level::OLDEST,
            newest: Level::NEWEST,
        }
    }

    /// Returns the range of catena 0.1, which is assumed for a process that declares none.
    #[must_use]
    pub fn first_release(program: String) -> Self {
        Self {
            program,
            oldest: Level::RELEASE_0_1,
            newest: Level::RELEASE_0_1,
        }
    }

    /// Checks that the process `who`, which supports `theirs`, can work with this process in a
    /// cluster at `level`.
    ///
    /// # Errors
    /// Names both releases and the process to upgrade.
    pub fn check(
        &self,
        level: Level,
        who: impl fmt::Display,
        theirs: &Self,
    ) -> Result<(), IncompatibleProtocol> {
        let named = |program: &str| match program {
            "" => "0.1 or older".to_owned(),
            named => named.to_owned(),
        };
        let needed = self.oldest.max(level);
        if theirs.newest < needed {
            return Err(IncompatibleProtocol::TooOld {
                who: who.to_string(),
                theirs: named(&theirs.program),
                speaks: theirs.newest,
                ours: named(&self.program),
                needed,
            });
        }
        if theirs.oldest > self.newest {
            return Err(IncompatibleProtocol::TooNew {
                who: who.to_string(),
                theirs: named(&theirs.program),
                needed: theirs.oldest,
                ours: named(&self.program),
                speaks: self.newest,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speaks(program: &str, oldest: u32, newest: u32) -> ProtocolRange {
        ProtocolRange {
            program: program.to_owned(),
            oldest: Level::new(oldest),
            newest: Level::new(newest),
        }
    }

    #[test]
    fn check_needs_a_common_level_and_names_the_process_to_upgrade() {
        let here = speaks("0.3.0", 2, 3);
        let first = Level::RELEASE_0_1;
        for (oldest, newest) in [(1, 2), (2, 3), (3, 4)] {
            let other = speaks("x", oldest, newest);
            assert_eq!(here.check(first, "node 2", &other), Ok(()));
        }
        let older = here.check(
            first,
            "node 2",
            &ProtocolRange::first_release(String::new()),
        );
        assert_eq!(
            older.expect_err("too old").to_string(),
            "node 2 runs catena 0.1 or older, which supports up to level 1; this process runs \
             catena 0.3.0 and needs level 2: upgrade node 2"
        );
        let newer = here.check(first, "master 1", &speaks("0.5.0", 4, 5));
        assert_eq!(
            newer.expect_err("too new").to_string(),
            "master 1 runs catena 0.5.0, which needs level 4; this process runs catena 0.3.0 \
             and supports up to level 3: upgrade this process"
        );
        // Once the cluster level is raised, the previous release cannot rejoin.
        let raised = here.check(Level::new(3), "node 2", &speaks("0.2.0", 1, 2));
        assert!(matches!(raised, Err(IncompatibleProtocol::TooOld { .. })));
    }
}

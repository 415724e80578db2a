//! Upgrades: which messages, records and commands a cluster may use.
//!
//! Processes of two releases work side by side while a cluster is upgraded. Each
//! one says on every connection which *levels* it can speak; who has none in common
//! is refused. The masters put the highest level that **every** process can speak
//! into the cluster config, and it only rises. Whoever writes something that the
//! release before cannot read asks for its level first.
//!
//! A release has one level at most. What is new in it, and who may use it when:
//! see [`LEVELS`], and "Upgrades" in `docs/internals/architecture.md` for how to add to it.

use std::fmt;

use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::level::*;

/// A level of the protocol; see the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(u32);

impl Level {
    /// What catena 0.1 speaks. It does not say so: who says nothing speaks this one alone.
    pub const RELEASE_0_1: Self = Self(1);
    /// What came with catena 0.2.
    pub const RELEASE_0_2: Self = Self(2);
    /// The level of catena 0.3.
    pub const RELEASE_0_3: Self = Self(3);

    /// The oldest one that this build can speak: the release before can always be upgraded from.
    pub const OLDEST: Self = Self::RELEASE_0_1;
    /// The newest one that this build can speak.
    pub const NEWEST: Self = Self::RELEASE_0_3;

    /// Wraps a raw number; for conversion at a boundary. Zero, which nobody sends, is the first.
    #[must_use]
    pub const fn new(raw: u32) -> Self {
        if raw == 0 {
            Self::RELEASE_0_1
        } else {
            Self(raw)
        }
    }

    /// The raw number; for conversion at a boundary.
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

/// Every level with what needs it. Whatever an older process would misread, or refuse, stands here.
pub const LEVELS: &[(Level, &[&str])] = &[
    (Level::RELEASE_0_1, &["everything in catena 0.1"]),
    (
        Level::RELEASE_0_2,
        &[
            "nodes are taken out of their chains before they stop: masters of 0.1 do not hear that they ask for it",
            "records that add to a long value, and batches with other changes for a failed condition",
            "`RaiseLevel` in the masters' log, and `level` in the cluster config",
            "what all masters have to decide alike: epochs of a restore that are moments, and members that stay because their chain's new order was taken back",
        ],
    ),
    (
        Level::RELEASE_0_3,
        &[
            "the state directory of the default engine, which a node migrates at its first start",
            "a recovery on a node that its chain lists with a former disk",
            "`Freeze` in the log of masters that were rolled back, once every master speaks this level",
        ],
    ),
];

const _: () = assert!(Level::OLDEST.0 <= Level::NEWEST.0);

/// What a process can speak, as it says on each connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolRange {
    /// The version of its program, for people.
    pub program: String,
    /// The oldest level.
    pub oldest: Level,
    /// The newest level.
    pub newest: Level,
}

/// Two processes that cannot work together, and the mend.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncompatibleProtocol {
    /// The other one is too old.
    #[error(
        "{who} runs catena {theirs}, which speaks up to level {speaks}; here catena {ours} needs level {needed}: upgrade {who}"
    )]
    TooOld {
        /// The other one.
        who: String,
        /// Its program.
        theirs: String,
        /// Its newest level.
        speaks: Level,
        /// The program here.
        ours: String,
        /// The level that it would have to speak.
        needed: Level,
    },
    /// This one is too old.
    #[error(
        "{who} runs catena {theirs}, which needs level {needed}; here catena {ours} speaks up to level {speaks}: upgrade this process"
    )]
    TooNew {
        /// The other one.
        who: String,
        /// Its program.
        theirs: String,
        /// Its oldest level.
        needed: Level,
        /// The program here.
        ours: String,
        /// The newest level here.
        speaks: Level,
    },
}

impl ProtocolRange {
    /// What this build speaks, as this version of the program.
    #[must_use]
    pub fn of_this_build(version: &str) -> Self {
        Self {
            program: version.to_owned(),
            oldest: Level::OLDEST,
            newest: Level::NEWEST,
        }
    }

    /// What somebody speaks who says nothing about it.
    #[must_use]
    pub fn first_release(program: String) -> Self {
        Self {
            program,
            oldest: Level::RELEASE_0_1,
            newest: Level::RELEASE_0_1,
        }
    }

    /// Whether `who`, who speaks `theirs`, can work with this process in a cluster at `level`.
    ///
    /// # Errors
    /// Names both programs, and which one is to be upgraded.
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
    fn every_level_is_listed_once_and_the_newest_last() {
        assert!(LEVELS.is_sorted_by(|a, b| a.0 < b.0));
        assert_eq!(LEVELS.last().map(|(level, _)| *level), Some(Level::NEWEST));
        assert!(LEVELS.iter().all(|(_, what)| !what.is_empty()));
    }

    #[test]
    fn who_has_a_level_in_common_is_welcome_and_others_learn_what_to_upgrade() {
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
            "node 2 runs catena 0.1 or older, which speaks up to level 1; here catena 0.3.0 needs level 2: upgrade node 2"
        );
        let newer = here.check(first, "master 1", &speaks("0.5.0", 4, 5));
        assert_eq!(
            newer.expect_err("too new").to_string(),
            "master 1 runs catena 0.5.0, which needs level 4; here catena 0.3.0 speaks up to level 3: upgrade this process"
        );
        // The cluster has risen: nobody comes back to it with the release before.
        let raised = here.check(Level::new(3), "node 2", &speaks("0.2.0", 1, 2));
        assert!(matches!(raised, Err(IncompatibleProtocol::TooOld { .. })));
    }
}

//! Control-plane outages that last for a whole run. They test static stability: clients must not
//! notice them.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: removes the snapshot store's directory"
)]

use std::path::Path;

use super::nemesis::Kind;
use super::testbed::{Member, Testbed};

catena_proto::named! {
    /// A component that is removed before the first request and never comes back.
    pub enum Outage {
        /// All masters are killed and not restarted.
        Masters = "masters",
        /// The snapshot store's directory is removed and cannot be recreated.
        Store = "store",
    }
}

impl Outage {
    /// Removes the component from a serving cluster.
    ///
    /// # Errors
    /// The store's directory cannot be removed.
    pub async fn apply(self, testbed: &Testbed, store: &Path) -> std::io::Result<()> {
        match self {
            Self::Masters => {
                let masters = testbed.members().filter(|m| matches!(m, Member::Master(_)));
                let masters: Vec<Member> = masters.collect();
                testbed.retire(&masters).await;
                Ok(())
            }
            Self::Store => {
                std::fs::remove_dir_all(store)?;
                // A file in its place keeps the directory from being recreated.
                std::fs::write(store, "gone")
            }
        }
    }

    /// Returns the reason why `kind` cannot be injected during this outage, or `None` if it can.
    #[must_use]
    pub const fn conflict_with(self, kind: Kind) -> Option<&'static str> {
        match (self, kind) {
            (
                Self::Masters,
                Kind::MastersDead
                | Kind::Churn
                | Kind::Split
                | Kind::SplitKill
                | Kind::Merge
                | Kind::MergeKill
                | Kind::MergeStop
                | Kind::MergePartition
                | Kind::Pattern
                | Kind::HostStop
                | Kind::HostDiskHangs
                | Kind::MasterDiskHangs
                | Kind::MasterDiskSlow
                | Kind::OutageThenDisk
                | Kind::RollingReplace,
            ) => Some("there are no masters"),
            (Self::Masters, Kind::Emptied | Kind::OldDisk | Kind::BitFlip | Kind::DiskLies) => {
                Some("a node that lost its data cannot rejoin a chain without masters")
            }
            (Self::Store, Kind::StoreGone) => Some("there is no store"),
            _ => None,
        }
    }
}

//! Parts of the control plane that a cluster does without for a whole run: nobody may notice (DESIGN §1).

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: takes the snapshot store's folder away"
)]

use std::path::Path;

use super::nemesis::Kind;
use super::testbed::{Member, Testbed};

catena_proto::named! {
    /// What is gone before the first request, and stays away.
    pub enum Outage {
        /// Every master is killed, and none is started again.
        Masters = "masters",
        /// The snapshot store's folder is gone, and no new one can be made.
        Store = "store",
    }
}

impl Outage {
    /// Takes it away from a cluster that serves.
    ///
    /// # Errors
    /// The store's folder cannot be removed.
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
                // A file in its place, so that nobody makes a new one.
                std::fs::write(store, "gone")
            }
        }
    }

    /// Why a fault cannot be had without this; `None` if it can.
    #[must_use]
    pub const fn conflict_with(self, kind: Kind) -> Option<&'static str> {
        match (self, kind) {
            (Self::Masters, Kind::MastersDead | Kind::Churn) => Some("there are no masters"),
            (Self::Masters, Kind::Emptied | Kind::OldDisk | Kind::BitFlip | Kind::DiskLies) => {
                Some("only masters let a node back into a chain that has lost its data")
            }
            (Self::Store, Kind::StoreGone) => Some("there is no store"),
            _ => None,
        }
    }
}

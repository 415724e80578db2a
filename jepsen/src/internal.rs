//! Items that other crates of the workspace need. They may change in any release.

pub use crate::check::list_append::format::to_elle_history;
pub use crate::live::copies::Copies;
pub use crate::live::load::split_keys;
pub use crate::live::nemesis::pattern::zone_of;
pub use crate::live::testbed::member::etcd_address;
pub use crate::scale::outage::ZoneOutage;

/// The model of the recoveries after a split.
pub mod recovery {
    pub use crate::model::recovery::*;
}

/// The model of a merge of two shards.
pub mod merge {
    pub use crate::model::merge::*;
}

/// The model of the floor of a chain.
pub mod floor {
    pub use crate::model::floor::*;
}

/// The model of transactions across shards.
pub mod transaction {
    pub use crate::model::transaction::*;
}

/// The model of turns on a contended key.
pub mod turn {
    pub use crate::model::turn::*;
}

/// The model of the stamps of a missing key.
pub mod stamp {
    pub use crate::model::stamp::*;
}

/// The workload that blocks one chain, and measures another.
pub mod containment {
    pub use crate::live::containment::*;
}

/// Returns true if a run has this kind of fault only when `--faults` names it.
#[must_use]
pub const fn is_on_request(kind: crate::live::nemesis::Kind) -> bool {
    kind.is_on_request()
}

//! The operator-facing services: status, load, manual compaction, `/metrics` and readiness.

pub(crate) mod compaction;
#[cfg(feature = "testing")]
pub(crate) mod failpoints;
pub(crate) mod load;
pub(crate) mod metrics_page;
pub(crate) mod readiness;
pub(crate) mod recovery;
pub(crate) mod service;

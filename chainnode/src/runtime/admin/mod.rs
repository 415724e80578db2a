//! Operator-facing services.

pub(crate) mod compaction;
pub(crate) mod readiness;
pub(crate) mod service;

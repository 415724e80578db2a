//! Client-facing services.

pub(crate) mod forward;
pub(crate) mod kv;
pub(crate) mod listener;
pub(crate) mod pipe;
pub(crate) mod scans;
pub(crate) mod watch;

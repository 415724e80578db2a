//! The in-memory state through which the runtime's upper layers communicate: the replica table and
//! routes, the driver's inbox, reply routing, the settings in force and shutdown signals.
//!
//! Nothing here does I/O or runs a task.

pub(crate) mod audit;
pub(crate) mod channels;
pub(crate) mod lifecycle;
pub(crate) mod meter;
pub(crate) mod misrouted;
pub(crate) mod mode;
pub(crate) mod recency;
pub(crate) mod replies;
pub(crate) mod routes;
pub(crate) mod settings;
pub(crate) mod signals;
pub(crate) mod topology;
pub(crate) mod work;

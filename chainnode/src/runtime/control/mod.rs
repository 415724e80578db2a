//! The subscription to the masters.

pub(crate) mod alarms;
pub(crate) mod masters;
pub(crate) mod report;
pub(crate) mod subscription;

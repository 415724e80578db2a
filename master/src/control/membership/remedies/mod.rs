//! Remedies for members that still run, but are stale, slow or out of disk space.
//!
//! These modules decide which member must go, and raise its alarms. `exclusion` and `placement`
//! carry out the removals and moves, within their budgets.

pub(in crate::control) mod full_disk;
pub(in crate::control) mod slow;
pub(super) mod stale;

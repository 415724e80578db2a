//! Sessions, which deduplicate retries, and their eviction and owners (rules E).

pub(super) mod ownership;
pub(super) mod sessions;

//! Items that other crates of the workspace need. They may change in any release.

pub mod java_key;
pub mod lookup;

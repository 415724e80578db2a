//! Items that other crates of the workspace need. They may change in any release.

pub mod audit;

//! The sequential specifications, and the search for a linearization of one key.

pub(super) mod content;
pub(super) mod dancing_links;
#[cfg(test)]
pub(super) mod generate;
pub(super) mod key_state;
pub(super) mod lineage;
pub mod model;
pub(super) mod pruning;
pub(super) mod search;
#[cfg(test)]
pub(super) mod search_tests;
pub(super) mod timeline;
pub(super) mod visited;

//! The choice of the keys that a prefix over its quota evicts. See `docs/internals/eviction.md`.
//!
//! ```text
//! sweep ──▶ rows ──▶ candidates ──▶ victims ──▶ conditional deletions
//!                        ▲
//!           last uses at every member
//! ```
//!
//! These modules only choose. A wrong choice can cost a cache hit, but never a newer write, because
//! each deletion requires the version that was sampled.

pub(crate) mod candidate;
pub(crate) mod collections;
pub(crate) mod last_uses;
pub(crate) mod runtime;
pub(crate) mod sweep;
#[cfg(test)]
mod tests;

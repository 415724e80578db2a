//! The format of values that consist of several rows, such as Redis collections.
//!
//! ```text
//! header        key                                   ─▶ magic, hash, generation, body
//! element row   key, separator, generation, tag, name ─▶ value
//! ```
//!
//! This crate recognizes such rows, and knows no data type. See
//! `docs/internals/collection-rows.md`.

mod ranges;
mod seal;

pub use self::ranges::{
    DATABASE_ROWS, MESSAGE_PREFIX, OWNER_BYTES_MAX, REGISTRY_PREFIX, divided_key, rows_of,
};
pub use self::seal::{
    ELEMENT_OVERHEAD_BYTES, ElementRow, Extent, Generation, HEADER_OVERHEAD_BYTES, Header, Seal,
    may_be_header,
};

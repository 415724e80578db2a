//! The storage engine's tables: immutable files of sorted entries, made for point reads of more
//! data than fits in memory. Only the chain node uses this crate, so it has no public API.
//!
//! A get probes one cache line of a filter, searches a flat index, and reads one small block into a
//! reused buffer. There is no block cache: the kernel's page cache has the blocks, and the engine's
//! row cache has the hot rows.
//!
//! # Format
//! ```text
//! data blocks | filter pages | index leaves | index root | dictionaries | footer
//! ```
//! Each of these is a *block*: its contents, and a checksum of 8 bytes. The checksum is the XXH3-64
//! of the contents, XOR the table's random ID, XOR the block's offset. A valid block therefore
//! fails at any other offset, and in any other table. Numbers are little-endian, and offsets are
//! u32.
//!
//! | Block | Contents |
//! |---|---|
//! | Data | Entries in key order, up to about 2 KiB: see `data` |
//! | Filter page | 1 KiB of one Bloom filter over all keys: see `filter` |
//! | Index leaf | A key and the offsets of each of up to 64 data blocks: see `index` |
//! | Index root | The same for all leaves |
//! | Dictionaries | Zstandard dictionaries, each after its length (u32): see `compression` |
//! | Footer | The offsets of the first filter page, the first leaf, the root and the dictionaries |
//!
//! The engine's manifest has a table's ID and format version.
//!
//! # Errors
//! Corruption is reported as [`std::io::ErrorKind::InvalidData`], or as `UnexpectedEof` if the file
//! is too short. No file makes the reader panic, even one whose checksums are right.

mod batch;
mod block;
mod compression;
mod cursor;
mod data;
mod filter;
mod index;
mod packed;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use self::batch::Batch;
pub use self::compression::{Compression, Value};
pub use self::cursor::Cursor;
pub use self::filter::HashedKey;
pub use self::packed::{Packed, Packer};
pub use self::reader::{Lookup, Part, ResidentFilter, Table};
pub use self::writer::Writer;

//! The messages of etcd's API, and what their fields mean for keys and sizes.

use bytes::Bytes;
use catena_proto::range::{KeyRange, key_after};

pub use self::generated::*;
use crate::error::{Error, Result};

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::allow_attributes_without_reason, reason = "generated")]
#[rustfmt::skip]
mod generated {
    pub use self::{etcdserverpb::*, v3electionpb::*, v3lockpb::*};

    mod etcdserverpb {
        include!("../generated/etcdserverpb.rs");
    }
    mod v3electionpb {
        include!("../generated/v3electionpb.rs");
    }
    mod v3lockpb {
        include!("../generated/v3lockpb.rs");
    }
}

/// The encoded file descriptors, for the JSON mapping.
pub(crate) const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
/// The size of the prefix of a gRPC message: a compression flag, and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Returns the keys that the fields `key` and `range_end` select. The range may be empty.
pub(crate) fn span(key: &Bytes, range_end: &Bytes) -> KeyRange {
    let end = match &range_end[..] {
        [] => Some(key_after(key)),
        [0] => None,
        _ => Some(range_end.clone()),
    };
    let start = key.clone();
    KeyRange { start, end }
}

/// Returns the fields `key` and `range_end` that select `range`.
pub(crate) fn key_and_end(range: KeyRange) -> (Bytes, Bytes) {
    let lowest = || Bytes::from_static(&[0]);
    (range.start.max(lowest()), range.end.unwrap_or_else(lowest))
}

pub(crate) fn decode<M: prost::Message + Default>(bytes: Bytes) -> Result<M> {
    M::decode(bytes).map_err(|error| Error::Invalid(error.to_string()))
}

/// Appends the prefix of a gRPC message of this many bytes.
pub(crate) fn put_prefix(bytes: usize, out: &mut Vec<u8>) {
    out.push(0);
    out.extend(u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes());
}

/// Appends a message without a prefix.
pub(crate) fn put_fields(message: &impl prost::Message, out: &mut Vec<u8>) {
    // A vector has room.
    let _ = message.encode(out);
}

/// Appends a gRPC message.
pub(crate) fn put_message(message: &impl prost::Message, out: &mut Vec<u8>) {
    let bytes = message.encoded_len();
    out.reserve(PREFIX_BYTES + bytes);
    put_prefix(bytes, out);
    put_fields(message, out);
}

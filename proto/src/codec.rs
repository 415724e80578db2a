//! The gRPC codec, which bounds the memory that decoding a message can allocate.
//!
//! An empty nested message takes two bytes on the wire and over a hundred in memory, so a frame
//! well within its size limit could exhaust a machine's memory. The codec therefore counts the
//! *parts* of large untrusted messages before decoding them. A part is a length-delimited field: a
//! nested message, a string or a byte string.

mod frame;
mod socket;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::LazyLock;

use bytes::{Buf, BufMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost::{Message, Name};
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::Type;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub use self::frame::{Frame, FrameCodec, PIPE_PATH};
pub use self::socket::{ALPN_PIPE, PIPE_GREETING, PIPE_MESSAGE_BYTES_MAX, PipeMessage, PipeSocket};
use crate::errors::{Reason, Refusal};
use crate::limits::{LINK_FRAME_PARTS_MAX, NODE_FRAME_PARTS_MAX, REQUEST_PARTS_MAX};
use crate::wire;

/// Messages up to this many bytes skip the check of their part count, because they decode to a few
/// MiB at most.
const SMALL_BYTES: usize = 32 << 10;

/// Returns the settings of a call's buffers, which grow to the size of a message. tonic's initial
/// 8 KiB would take the allocator's slow path twice per call.
fn small_buffers() -> BufferSettings {
    BufferSettings::new(256, SMALL_BYTES)
}

/// The codec of every generated service: prost's, with a limit on the parts of a request.
#[derive(Clone, Debug)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Name + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = PlainEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        PlainEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(PhantomData)
    }
}

/// The encoder of [`BoundedCodec`].
#[derive(Clone, Debug)]
pub struct PlainEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for PlainEncoder<T> {
    type Item = T;
    type Error = Status;

    /// Encodes small messages into a `Vec` first: the transport's buffer costs a call per varint
    /// byte, which is slower than one extra copy.
    fn encode(&mut self, message: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = message.encoded_len();
        buf.reserve(bytes);
        if bytes > SMALL_BYTES {
            message.encode_raw(buf);
        } else {
            let mut plain = Vec::with_capacity(bytes);
            message.encode_raw(&mut plain);
            buf.put_slice(&plain);
        }
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

/// The decoder of [`BoundedCodec`].
#[derive(Clone, Debug)]
pub struct BoundedDecoder<U>(PhantomData<U>);

impl<U: Message + Name + Default> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        check_parts::<U>(buf.chunk())?;
        // Decoding from `Bytes` is faster than through the transport's buffer, and copies nothing.
        let message = U::decode(buf.copy_to_bytes(buf.remaining()));
        message
            .map(Some)
            .map_err(|why| Status::internal(why.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

/// Rejects a message that has too many parts.
pub(crate) fn check_parts<U: Name>(bytes: &[u8]) -> Result<(), Status> {
    if bytes.len() > SMALL_BYTES
        && let Some(max) = parts_max(U::NAME)
        && !SCHEMA.fits(U::NAME, bytes, max)
    {
        let why = format!(
            "{} is malformed or has more than {max} parts: send smaller requests",
            U::NAME
        );
        return Err(Refusal::new(Reason::Invalid, why).to_status());
    }
    Ok(())
}

/// Returns the maximum number of parts for a message type that servers receive. Responses and
/// configs have no limit, because the receiver requested them.
fn parts_max(message: &str) -> Option<usize> {
    match message {
        "LinkFrame" => Some(LINK_FRAME_PARTS_MAX),
        "NodeFrame" | "TunnelFrame" => Some(NODE_FRAME_PARTS_MAX),
        name if name.ends_with("Request") => Some(REQUEST_PARTS_MAX),
        _ => None,
    }
}

/// The length-delimited fields of every message type. Each such field allocates when decoded.
struct Schema {
    by_name: BTreeMap<String, usize>,
    /// For each message type: its length-delimited fields by number, with the index of the nested
    /// message type if there is one.
    fields: Vec<BTreeMap<u32, Option<usize>>>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(wire::DESCRIPTORS);
    Schema::of(&files.expect("the built-in descriptors are valid"))
});

impl Schema {
    fn of(files: &FileDescriptorSet) -> Self {
        let messages = || files.file.iter().flat_map(|file| &file.message_type);
        let numbered = messages().enumerate();
        let by_name = numbered.map(|(at, message)| (message.name().to_owned(), at));
        let by_name: BTreeMap<String, usize> = by_name.collect();
        let fields = messages().map(|message| {
            let sized = message.field.iter().filter_map(|field| {
                let inner = match field.r#type() {
                    Type::Message => {
                        let name = field.type_name().rsplit('.').next();
                        by_name.get(name.unwrap_or_default()).copied()
                    }
                    Type::String | Type::Bytes => None,
                    _ => return None,
                };
                Some((u32::try_from(field.number()).ok()?, inner))
            });
            sized.collect()
        });
        let fields = fields.collect();
        Self { by_name, fields }
    }

    /// Returns true if a message is well formed and has at most `max` parts at any depth. Malformed
    /// input is rejected because prost might continue decoding where this parser stops.
    fn fits(&self, message: &str, bytes: &[u8], max: usize) -> bool {
        let Some(shape) = self.by_name.get(message) else {
            return true;
        };
        let mut parts = 0;
        let mut stack = vec![(*shape, bytes)];
        while let Some((shape, mut bytes)) = stack.pop() {
            while !bytes.is_empty() {
                let Some((number, part)) = next_field(&mut bytes) else {
                    return false;
                };
                let Some(part) = part else { continue };
                let Some(inner) = self.fields[shape].get(&number) else {
                    continue;
                };
                parts += 1;
                if parts > max {
                    return false;
                }
                if let Some(inner) = inner {
                    stack.push((*inner, part));
                }
            }
        }
        true
    }
}

/// Returns the next field's number and, if it is length-delimited, its bytes. Returns `None` for
/// malformed input.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (number, kind) = decode_key(bytes).ok()?;
    let skipped = match kind {
        WireType::Varint => {
            decode_varint(bytes).ok()?;
            return Some((number, None));
        }
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
            let (part, rest) = bytes.split_at_checked(length)?;
            *bytes = rest;
            return Some((number, Some(part)));
        }
        // Catena's messages do not use protobuf groups.
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    *bytes = bytes.get(skipped..)?;
    Some((number, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn empty_parts_are_counted_at_every_depth() {
        let batch = wire::Batch {
            changes: vec![wire::BatchChange::default(); 3],
            reads: vec![Bytes::new(); 2],
            ..wire::Batch::default()
        };
        let request = wire::BatchRequest {
            batch: Some(batch),
            ..wire::BatchRequest::default()
        };
        let bytes = request.encode_to_vec();
        assert!(SCHEMA.fits("BatchRequest", &bytes, 6));
        assert!(!SCHEMA.fits("BatchRequest", &bytes, 5));
    }

    #[test]
    fn bytes_that_look_like_a_message_are_one_part() {
        let value = Bytes::from([0x0a, 0x00].repeat(100));
        let request = wire::PutRequest {
            value,
            ..wire::PutRequest::default()
        };
        assert!(SCHEMA.fits("PutRequest", &request.encode_to_vec(), 1));
    }

    #[test]
    fn malformed_prefix_cannot_hide_parts() {
        let parts = [0x12, 0].repeat(9);
        // An empty group, a length past the end, an invalid length, and a truncated number.
        for malformed in [&[0x7b, 0x7c][..], &[0x0a, 0x7f], &[0x0a, 0xff], &[0x09, 1]] {
            let bytes = [malformed, &parts].concat();
            assert!(!SCHEMA.fits("Batch", &bytes, 8), "{malformed:?}");
        }
        assert!(SCHEMA.fits("Batch", &parts, 9));
    }
}

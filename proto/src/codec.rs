//! How gRPC messages are read: none may take much more memory than it has bytes.
//!
//! An empty part of a message is two bytes on the wire and more than a hundred in memory, so a frame that is well
//! within its size could fill a machine. What a stranger sends is therefore counted before it is decoded, once it is
//! large enough to matter.

mod frame;

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::LazyLock;

use bytes::{Buf, BufMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost::{Message, Name};
use prost_types::FileDescriptorSet;
use prost_types::field_descriptor_proto::Type;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

pub use self::frame::{Frame, FrameCodec, PIPE_PATH};
use crate::errors::{Reason, Refusal};
use crate::limits::{LINK_FRAME_PARTS_MAX, NODE_FRAME_PARTS_MAX, REQUEST_PARTS_MAX};
use crate::wire;

/// Messages up to this size are not counted: all their parts together take some MiB at most.
const SMALL_BYTES: usize = 32 << 10;

/// The codec of every generated service: prost's, with a bound on what servers read.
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

/// The writing half of [`BoundedCodec`].
#[derive(Clone, Debug)]
pub struct PlainEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for PlainEncoder<T> {
    type Item = T;
    type Error = Status;

    /// The transport's buffer takes a call for each byte of a number: for a small message one more copy is cheaper.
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
}

/// The reading half of [`BoundedCodec`].
#[derive(Clone, Debug)]
pub struct BoundedDecoder<U>(PhantomData<U>);

impl<U: Message + Name + Default> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        check_parts::<U>(buf.chunk())?;
        // Fields are read faster from plain bytes than through the transport's buffer; nothing is copied.
        let message = U::decode(buf.copy_to_bytes(buf.remaining()));
        message
            .map(Some)
            .map_err(|why| Status::internal(why.to_string()))
    }
}

/// Refuses a message that has too many parts.
pub(crate) fn check_parts<U: Name>(bytes: &[u8]) -> Result<(), Status> {
    if bytes.len() > SMALL_BYTES
        && let Some(max) = parts_max(U::NAME)
        && !SHAPES.fits(U::NAME, bytes, max)
    {
        let why = format!(
            "{} with more than {max} parts, or that cannot be read: send fewer at once",
            U::NAME
        );
        return Err(Refusal::new(Reason::Invalid, why).to_status());
    }
    Ok(())
}

/// What servers read is bounded. Answers and configs are read by those who asked for them.
fn parts_max(message: &str) -> Option<usize> {
    match message {
        "LinkFrame" => Some(LINK_FRAME_PARTS_MAX),
        "NodeFrame" => Some(NODE_FRAME_PARTS_MAX),
        name if name.ends_with("Request") => Some(REQUEST_PARTS_MAX),
        _ => None,
    }
}

/// Which fields of which messages take memory of their own.
struct Shapes {
    by_name: BTreeMap<String, usize>,
    /// The fields of each message that have a length, by number, and the message in each that is one.
    fields: Vec<BTreeMap<u32, Option<usize>>>,
}

static SHAPES: LazyLock<Shapes> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(wire::DESCRIPTORS);
    Shapes::of(&files.expect("the descriptors of this build"))
});

impl Shapes {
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

    /// Whether a message has at most `max` parts, at any depth, and can be read to its end: a decoder may make
    /// something of bytes at which this one would stop.
    fn fits(&self, message: &str, bytes: &[u8], max: usize) -> bool {
        let Some(shape) = self.by_name.get(message) else {
            return true;
        };
        let mut parts = 0;
        let mut to_do = vec![(*shape, bytes)];
        while let Some((shape, mut bytes)) = to_do.pop() {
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
                    to_do.push((*inner, part));
                }
            }
        }
        true
    }
}

/// The next field of a message, with its bytes if it has a length; `None` if it makes no sense.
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
        // No message of ours has groups.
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
    fn what_takes_two_bytes_is_counted_at_every_depth() {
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
        assert!(SHAPES.fits("BatchRequest", &bytes, 6));
        assert!(!SHAPES.fits("BatchRequest", &bytes, 5));
    }

    #[test]
    fn bytes_that_look_like_a_message_are_one_part() {
        let value = Bytes::from([0x0a, 0x00].repeat(100));
        let request = wire::PutRequest {
            value,
            ..wire::PutRequest::default()
        };
        assert!(SHAPES.fits("PutRequest", &request.encode_to_vec(), 1));
    }

    #[test]
    fn nothing_hides_behind_what_cannot_be_read() {
        let parts = [0x12, 0].repeat(9);
        // An empty group, a length beyond the end, one that is none, and a cut number.
        for nonsense in [&[0x7b, 0x7c][..], &[0x0a, 0x7f], &[0x0a, 0xff], &[0x09, 1]] {
            let bytes = [nonsense, &parts].concat();
            assert!(!SHAPES.fits("Batch", &bytes, 8), "{nonsense:?}");
        }
        assert!(SHAPES.fits("Batch", &parts, 9));
    }
}

//! A pass-through gRPC codec for frames that `conversion::frames` encodes and decodes itself.

use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The HTTP/2 path of `KvStream.Pipe`.
pub const PIPE_PATH: &str = "/catena.v1.KvStream/Pipe";

/// An encoded outgoing message. Large values are referenced, and copied only into the transport's
/// buffer.
#[derive(Debug, Default)]
pub struct Frame {
    plain: Vec<u8>,
    /// Large values, each with its insertion offset in `plain`.
    large: Vec<(usize, Bytes)>,
}

impl Frame {
    /// The size up to which copying a value is no more expensive than referencing it, in bytes.
    pub const COPIED_BYTES_MAX: usize = 1 << 10;

    /// Creates an empty frame with capacity for `bytes`, not counting large values.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            plain: Vec::with_capacity(bytes),
            large: Vec::new(),
        }
    }

    /// Encodes any protobuf message.
    #[must_use]
    pub fn of(message: &impl prost::Message) -> Self {
        Self {
            plain: message.encode_to_vec(),
            large: Vec::new(),
        }
    }

    /// Returns a contiguous copy of the encoded message.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::new();
        self.write_to(&mut bytes);
        bytes.into()
    }

    /// Like [`Self::to_bytes`], and copies nothing unless the frame has large values.
    #[doc(hidden)]
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        if self.large.is_empty() {
            return self.plain.into();
        }
        let mut bytes = Vec::with_capacity(self.bytes());
        self.write_to(&mut bytes);
        bytes.into()
    }

    /// Returns the encoded message as slices, without copying. Some slices may be empty.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let mut done = 0;
        let pairs = self.large.iter().flat_map(move |(offset, value)| {
            [
                &self.plain[std::mem::replace(&mut done, *offset)..*offset],
                value,
            ]
        });
        let last = self.large.last().map_or(0, |(offset, _)| *offset);
        pairs.chain([&self.plain[last..]])
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.plain.len()
            + self
                .large
                .iter()
                .map(|(_, value)| value.len())
                .sum::<usize>()
    }

    /// Empties the frame and keeps up to `kept_bytes_max` of capacity for the next message.
    pub fn clear(&mut self, kept_bytes_max: usize) {
        self.plain.clear();
        self.plain.shrink_to(kept_bytes_max);
        self.large.clear();
    }

    pub(super) fn write_to(&self, out: &mut impl BufMut) {
        self.slices().for_each(|slice| out.put_slice(slice));
    }

    /// Returns the buffer to append to.
    #[inline]
    pub(crate) const fn plain(&mut self) -> &mut Vec<u8> {
        &mut self.plain
    }

    #[inline]
    pub(crate) fn put_value(&mut self, value: &Bytes) {
        if value.len() <= Self::COPIED_BYTES_MAX {
            self.plain.extend_from_slice(value);
        } else {
            self.large.push((self.plain.len(), value.clone()));
        }
    }
}

/// A codec that sends [`Frame`]s and returns each received message as raw bytes.
#[derive(Clone, Copy, Debug)]
pub struct FrameCodec;

impl Codec for FrameCodec {
    type Encode = Frame;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for FrameCodec {
    type Item = Frame;
    type Error = Status;

    fn encode(&mut self, frame: Frame, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buf.reserve(frame.bytes());
        frame.write_to(buf);
        Ok(())
    }
}

impl Decoder for FrameCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buf.copy_to_bytes(buf.remaining())))
    }
}

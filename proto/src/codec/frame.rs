//! Messages that the transport takes and gives as bytes: those which `conversion::frames` reads and writes.

use bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Where `KvStream.Pipe` is served.
pub const PIPE_PATH: &str = "/catena.v1.KvStream/Pipe";

/// An encoded message on its way out. Large values stay where they are until the transport takes them.
#[derive(Debug, Default)]
pub struct Frame {
    plain: Vec<u8>,
    /// Each with the place in `plain` where it belongs.
    large: Vec<(usize, Bytes)>,
}

impl Frame {
    /// Up to this size a value's copy is no dearer than a reference to it.
    pub const COPIED_BYTES_MAX: usize = 1 << 10;

    /// An empty one, with room for so many bytes beside large values.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            plain: Vec::with_capacity(bytes),
            large: Vec::new(),
        }
    }

    /// Any message.
    #[must_use]
    pub fn of(message: &impl prost::Message) -> Self {
        Self {
            plain: message.encode_to_vec(),
            large: Vec::new(),
        }
    }

    /// A copy of what its receiver gets.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::new();
        self.write_to(&mut bytes);
        bytes.into()
    }

    /// Its bytes, in order, where they lie. Some slices may be empty.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let mut done = 0;
        let pairs = self.large.iter().flat_map(move |(place, value)| {
            [
                &self.plain[std::mem::replace(&mut done, *place)..*place],
                value,
            ]
        });
        let last = self.large.last().map_or(0, |(place, _)| *place);
        pairs.chain([&self.plain[last..]])
    }

    /// How many bytes its receiver gets.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.plain.len()
            + self
                .large
                .iter()
                .map(|(_, value)| value.len())
                .sum::<usize>()
    }

    /// Makes it empty; up to so much of its room is kept for the next message.
    pub fn clear(&mut self, kept_bytes_max: usize) {
        self.plain.clear();
        self.plain.shrink_to(kept_bytes_max);
        self.large.clear();
    }

    fn write_to(&self, out: &mut impl BufMut) {
        self.slices().for_each(|slice| out.put_slice(slice));
    }

    /// Its end, to be added to.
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

/// Sends [`Frame`]s, and hands out the bytes of each message that comes.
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

//! Overwrites the header `:authority` in the input of an HTTP/2 connection.
//!
//! Some of etcd's Go clients send a URL there (3.4), or `#initially=[...]` (3.5.0). etcd ignores
//! the header, but h2 resets a stream whose authority is malformed. No handler may read the header.
//!
//! The value is overwritten in place, so nothing is buffered and frames keep their lengths. The
//! replacement decodes to no more bytes than the original. The server's HPACK table therefore
//! evicts no entry before the client's does, and every index stays valid (RFC 7541, sections 2.3
//! and 4).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
/// Frame types.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
/// Flags of `HEADERS`.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// A client's connection, with a valid authority in every request.
pub(crate) struct AnyAuthority<T> {
    connection: T,
    frames: Frames,
}

impl<T> AnyAuthority<T> {
    /// Wraps a connection whose preface has not been read.
    pub(crate) fn new(connection: T) -> Self {
        let frames = Frames {
            skip: PREFACE_BYTES,
            ..Frames::default()
        };
        Self { connection, frames }
    }
}

/// The position within the frames. h2 checks them, and closes a connection that has a bad one.
#[derive(Default)]
struct Frames {
    /// Bytes until the next frame, if they hold no headers.
    skip: usize,
    head: [u8; FRAME_HEAD_BYTES],
    /// Bytes that have been read of the current frame.
    at: usize,
    padding: usize,
    field: Field,
}

impl Frames {
    fn rewrite(&mut self, bytes: &mut [u8]) {
        let mut next = 0;
        loop {
            let skipped = self.skip.min(bytes.len() - next);
            self.skip -= skipped;
            let Some(byte) = bytes.get_mut(next + skipped) else {
                return;
            };
            self.step(byte);
            next += skipped + 1;
        }
    }

    fn step(&mut self, byte: &mut u8) {
        if let Some(slot) = self.head.get_mut(self.at) {
            *slot = *byte;
        }
        self.at += 1;
        // The bytes of the payload so far, including this one.
        let Some(read) = self.at.checked_sub(FRAME_HEAD_BYTES) else {
            return;
        };
        let [high, middle, low, kind, flags, ..] = self.head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind != HEADERS && kind != CONTINUATION {
            (self.skip, self.at) = (length, 0);
            return;
        }
        let has = |flag: u8| usize::from(kind == HEADERS && flags & flag != 0);
        if read == 1 && has(PADDED) == 1 {
            self.padding = usize::from(*byte);
        }
        if read > has(PADDED) + has(PRIORITY) * PRIORITY_BYTES && read + self.padding <= length {
            self.field = self.field.step(byte);
        }
        if read == length {
            (self.at, self.padding) = (0, 0);
        }
    }
}

/// The meaning of the next byte of a header block (RFC 7541, sections 5 and 6).
#[derive(Clone, Copy, Default)]
enum Field {
    #[default]
    Start,
    /// A further byte of an index or a table size.
    Number { has_value: bool },
    /// The first byte of a string's length.
    Length(Role),
    /// A further byte of a string's length, and the weight of its bits.
    LongLength(Text, usize),
    /// The byte of a string at this offset.
    Within(Text, usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Name,
    Value,
    Authority,
}

/// A string in a header block.
#[derive(Clone, Copy)]
struct Text {
    role: Role,
    is_huffman: bool,
    bytes: usize,
}

impl Field {
    fn step(self, byte: &mut u8) -> Self {
        let (has_top_bit, low_bits) = (*byte & 0x80 != 0, usize::from(*byte & 0x7f));
        match self {
            Self::Start => {
                let (mask, has_value) = match *byte {
                    0x80.. => (0x7f, false),
                    0x40.. => (0x3f, true),
                    0x20.. => (0x1f, false),
                    _ => (0x0f, true),
                };
                match *byte & mask {
                    index if index == mask => Self::Number { has_value },
                    _ if !has_value => Self::Start,
                    0 => Self::Length(Role::Name),
                    1 => Self::Length(Role::Authority),
                    _ => Self::Length(Role::Value),
                }
            }
            Self::Number { .. } if has_top_bit => self,
            Self::Number { has_value: true } => Self::Length(Role::Value),
            Self::Number { has_value: false } => Self::Start,
            Self::Length(role) => {
                let text = Text {
                    role,
                    is_huffman: has_top_bit,
                    bytes: low_bits,
                };
                if low_bits == 0x7f {
                    return Self::LongLength(text, 1);
                }
                text.at(0)
            }
            Self::LongLength(mut text, weight) => {
                text.bytes = text.bytes.saturating_add(low_bits.saturating_mul(weight));
                if has_top_bit {
                    return Self::LongLength(text, weight.saturating_mul(0x80));
                }
                text.at(0)
            }
            Self::Within(text, offset) => {
                if text.role == Role::Authority {
                    *byte = text.replacement(offset);
                }
                text.at(offset + 1)
            }
        }
    }
}

impl Text {
    fn at(self, offset: usize) -> Field {
        if offset < self.bytes {
            Field::Within(self, offset)
        } else if self.role == Role::Name {
            Field::Length(Role::Value)
        } else {
            Field::Start
        }
    }

    /// Returns a byte of `~~~`, in the string's encoding. No character of an address or a list of
    /// URLs has a longer Huffman code than `~`, so the original has at least as many.
    fn replacement(self, offset: usize) -> u8 {
        if !self.is_huffman {
            return b'~';
        }
        let bits = self.bytes.saturating_mul(8);
        let end = bits - bits % 13;
        // `~` is 1111111111101. At most seven ones may pad the end, so `0` (00000) fills more.
        let bit = |at: usize| match at.checked_sub(end) {
            None => at % 13 != 11,
            Some(beyond) => bits - end < 8 || beyond >= 5,
        };
        (0..8).fold(0, |byte, at| byte << 1 | u8::from(bit(offset * 8 + at)))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AnyAuthority<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.connection).poll_read(context, into))?;
        self.frames.rewrite(&mut into.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns the input of a connection. Every other part of it looks like an authority too.
    fn input(plain: &[u8; 3], huffman: &[u8; 3], long: u8) -> Vec<u8> {
        let decoy: &[u8] = b"\x41\x03a/b";
        let block = [
            // A table size, two indexed fields, a long index of a name, and a new name.
            b"\x3f\xe1\x1f\x81\xff\x01\x7f\x01\x05",
            decoy,
            b"\x00\x05",
            decoy,
            b"\x05",
            decoy,
            // An empty value, and authorities with and without indexing.
            b"\x44\x00\x41\x03",
            plain,
            b"\x01\x83",
            huffman,
            b"\x11\x7f\x81\x01",
            &[long; 256],
        ]
        .concat();
        let (first, second) = block.split_at(100);
        let first = [&[5], decoy, first, decoy].concat();
        [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(4, 0, b""),
            frame(HEADERS, PADDED | PRIORITY, &first),
            frame(CONTINUATION, 0, b""),
            frame(CONTINUATION, 4, second),
            frame(0, 0, &frame(HEADERS, 4, decoy)),
            frame(HEADERS, 4, &block),
        ]
        .concat()
    }

    #[test]
    fn only_authorities_change_wherever_the_input_is_cut() {
        // `~` and `0` in Huffman code, and six bits of padding.
        let expected = input(b"~~~", &[0b1111_1111, 0b1110_1000, 0b0011_1111], b'~');
        for part_bytes in 1..=expected.len() {
            let mut bytes = input(b"a/b", b"\x1d\x88\xff", b'#');
            let mut frames = AnyAuthority::new(()).frames;
            for part in bytes.chunks_mut(part_bytes) {
                frames.rewrite(part);
            }
            assert_eq!(bytes, expected, "in parts of {part_bytes} bytes");
        }
    }

    #[test]
    fn a_length_beyond_all_integers_ends_with_its_frames() {
        let block = [&[0x41][..], &[0xff; 40], &[0x7f, 0, 0]].concat();
        let mut bytes = [frame(HEADERS, 4, &block), frame(0, 0, b"data")].concat();
        Frames::default().rewrite(&mut bytes);
        assert!(bytes.ends_with(&frame(0, 0, b"data")));
    }
}

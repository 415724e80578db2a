//! The text reader: UTF-8 or UTF-16, with or without a byte order mark (BOM), with lines that end
//! in LF, CRLF or CR.
//!
//! Input that is malformed or over a limit is an error of kind [`io::ErrorKind::InvalidData`]. It
//! is never truncated, and no character is replaced.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use bytesize::ByteSize;

use crate::limits::Limits;

const CHUNK_BYTES: u64 = 64 << 10;
const BOM: char = '\u{feff}';

/// Returns an error about the content of an input.
pub fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Returns the error for a `subject` that exceeds a limit.
#[must_use]
pub fn too_long(subject: &str, bytes_max: u64) -> io::Error {
    let limit = ByteSize(bytes_max).to_string().replace(".0 ", " ");
    invalid(format!(
        "{subject} is too long: the limit is {limit} ({bytes_max} bytes)"
    ))
}

/// Opens a file, and refuses it without reading if it is over the limit.
///
/// # Errors
/// The file cannot be opened, is a directory, or is too long.
pub fn open(path: &Path, limits: Limits) -> io::Result<File> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    if metadata.len() > limits.total_bytes_max {
        return Err(too_long("the file", limits.total_bytes_max));
    }
    Ok(file)
}

/// Reads a whole file as text; see [`read`].
///
/// # Errors
/// Those of [`open`] and [`Lines::next_line`].
pub fn read_file(path: &Path, limits: Limits) -> io::Result<String> {
    read(open(path, limits)?, limits)
}

/// Reads a whole input as text in which every line ends with LF.
///
/// # Errors
/// Those of [`Lines::next_line`], or the text does not fit into memory.
pub fn read(input: impl Read, limits: Limits) -> io::Result<String> {
    let mut lines = Lines::new(Decoder::new(input, limits)?, limits);
    let mut text = String::new();
    while let Some((_, line)) = lines.next_line()? {
        text.try_reserve(line.len() + 1)?;
        text.push_str(line);
        text.push('\n');
    }
    Ok(text)
}

/// Reads a whole file that may be binary, byte for byte.
///
/// # Errors
/// Those of [`open`], or the file is too long.
pub fn read_bytes(path: &Path, limits: Limits) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = open(path, limits)?;
    file.take(limits.total_bytes_max + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limits.total_bytes_max {
        return Err(too_long("the file", limits.total_bytes_max));
    }
    Ok(bytes)
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

impl Encoding {
    /// Returns the encoding and the length of the BOM. Without a BOM, UTF-16 is recognized by the
    /// zero byte of its first character, which is ASCII in all of Catena's formats.
    fn detect(start: &[u8]) -> io::Result<(Self, usize)> {
        Ok(match start {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
                return Err(invalid("the text is UTF-32: save it as UTF-8"));
            }
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [b'P', b'K', 3, 4, ..] => {
                return Err(invalid(
                    "the input is compressed or is a spreadsheet: unpack it, or save it as text",
                ));
            }
            [0xef, 0xbb, 0xbf, ..] => (Self::Utf8, 3),
            [0xff, 0xfe, ..] => (Self::Utf16(u16::from_le_bytes), 2),
            [0xfe, 0xff, ..] => (Self::Utf16(u16::from_be_bytes), 2),
            [1..=0x7f, 0, ..] => (Self::Utf16(u16::from_le_bytes), 0),
            [0, 1..=0x7f, ..] => (Self::Utf16(u16::from_be_bytes), 0),
            _ => (Self::Utf8, 0),
        })
    }
}

/// A size-limited reader that strips the byte order mark and transcodes UTF-16 to UTF-8. Line ends
/// are unchanged, and the consumer must validate the UTF-8.
#[derive(Debug)]
pub struct Decoder<R> {
    input: R,
    encoding: Encoding,
    bytes_read: u64,
    bytes_max: u64,
    /// Bytes that were read and are not decoded yet.
    raw: Vec<u8>,
    decoded: io::Cursor<Vec<u8>>,
}

impl<R: Read> Decoder<R> {
    /// Reads the start of the input to detect its encoding.
    ///
    /// # Errors
    /// The input cannot be read, or is in an unsupported encoding.
    pub fn new(input: R, limits: Limits) -> io::Result<Self> {
        let mut decoder = Self {
            input,
            encoding: Encoding::Utf8,
            bytes_read: 0,
            bytes_max: limits.total_bytes_max,
            raw: Vec::new(),
            decoded: io::Cursor::default(),
        };
        decoder.read_chunk()?;
        let (encoding, bom_bytes) = Encoding::detect(&decoder.raw)?;
        decoder.encoding = encoding;
        decoder.raw.drain(..bom_bytes);
        decoder.decode()?;
        Ok(decoder)
    }

    /// Appends a chunk to `raw`, and returns its length, which is 0 at the end of the input.
    fn read_chunk(&mut self) -> io::Result<usize> {
        let mut chunk = self.input.by_ref().take(CHUNK_BYTES);
        let count = chunk.read_to_end(&mut self.raw)?;
        self.bytes_read += count as u64;
        if self.bytes_read > self.bytes_max {
            return Err(too_long("the input", self.bytes_max));
        }
        Ok(count)
    }

    /// Moves the complete characters of `raw` to `decoded`.
    fn decode(&mut self) -> io::Result<()> {
        let Encoding::Utf16(unit) = self.encoding else {
            self.decoded = io::Cursor::new(std::mem::take(&mut self.raw));
            return Ok(());
        };
        let (pairs, _) = self.raw.as_chunks();
        let mut units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        // A leading surrogate waits for its second half.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        let text = String::from_utf16(&units).map_err(|_| malformed_utf16())?;
        self.raw.drain(..2 * units.len());
        self.decoded = io::Cursor::new(text.into_bytes());
        Ok(())
    }
}

fn malformed_utf16() -> io::Error {
    invalid("the text is malformed or truncated UTF-16: save it as UTF-8")
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            match self.read_chunk()? {
                0 if self.raw.is_empty() => return Ok(0),
                0 => return Err(malformed_utf16()),
                _ => self.decode()?,
            }
        }
        self.decoded.read(buffer)
    }
}

/// A reader that splits the output of a [`Decoder`] into lines of bounded length.
#[derive(Debug)]
pub struct Lines<R> {
    input: BufReader<R>,
    line: String,
    number: u64,
    bytes_max: u64,
    /// True if the last line ended with CR, so that an LF that follows belongs to that line.
    after_cr: bool,
}

impl<R: Read> Lines<R> {
    /// Splits decoded input into lines.
    pub fn new(decoded: R, limits: Limits) -> Self {
        Self {
            input: BufReader::new(decoded),
            line: String::new(),
            number: 0,
            bytes_max: limits.line_bytes_max,
            after_cr: false,
        }
    }

    /// Returns the next line's number, counted from 1, and its text without the line terminator.
    /// Returns `None` at the end of the input.
    ///
    /// # Errors
    /// The input cannot be read, is not valid text, or exceeds a limit.
    pub fn next_line(&mut self) -> io::Result<Option<(u64, &str)>> {
        Ok(self.advance()?.then(|| (self.number, self.content())))
    }

    /// Returns the next line that is not blank. Consecutive blank lines may together have at most
    /// the size limit of one line.
    ///
    /// # Errors
    /// Those of [`Self::next_line`].
    pub fn next_non_blank(&mut self) -> io::Result<Option<(u64, &str)>> {
        let mut blank_bytes = 0;
        while self.advance()? {
            if !self.content().trim().is_empty() {
                return Ok(Some((self.number, self.content())));
            }
            blank_bytes += self.line.len() as u64 + 1;
            if blank_bytes > self.bytes_max {
                return Err(too_long("a run of blank lines", self.bytes_max));
            }
        }
        Ok(None)
    }

    /// Returns the current line without a leading byte order mark, which concatenated files can
    /// have on any line.
    fn content(&self) -> &str {
        self.line.trim_start_matches(BOM)
    }

    /// Reads one line; returns false at the end of the input.
    fn advance(&mut self) -> io::Result<bool> {
        let mut line = std::mem::take(&mut self.line).into_bytes();
        line.clear();
        self.number += 1;
        if std::mem::take(&mut self.after_cr) && self.input.fill_buf()?.starts_with(b"\n") {
            self.input.consume(1);
        }
        loop {
            let chunk = self.input.fill_buf()?;
            if chunk.is_empty() && line.is_empty() {
                return Ok(false);
            }
            let end = memchr::memchr2(b'\n', b'\r', chunk);
            let length = end.unwrap_or(chunk.len());
            if (line.len() + length) as u64 > self.bytes_max {
                return Err(too_long(&format!("line {}", self.number), self.bytes_max));
            }
            line.try_reserve(length)?;
            line.extend_from_slice(&chunk[..length]);
            self.after_cr = end.is_some_and(|end| chunk[end] == b'\r');
            let is_complete = end.is_some() || chunk.is_empty();
            self.input.consume(length + usize::from(end.is_some()));
            if is_complete {
                self.line = String::from_utf8(line).map_err(|_| not_utf8(self.number))?;
                return Ok(true);
            }
        }
    }
}

/// Returns the error for a line in a legacy encoding such as Latin-1.
#[must_use]
pub fn not_utf8(line: u64) -> io::Error {
    invalid(format!(
        "line {line} is not valid UTF-8: save the file as UTF-8"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        line_bytes_max: 16,
        total_bytes_max: 1 << 20,
    };

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    fn refusal(input: impl Read) -> String {
        read(input, LIMITS).expect_err("refused").to_string()
    }

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        // The padding moves surrogate pairs and CRLF across the borders of chunks.
        for padding in 1..12 {
            let clean = "x".repeat(padding) + "\n" + &"aä😀\n\n".repeat(12_000);
            for end in ["\n", "\r\n", "\r"] {
                for bom in ["", "\u{feff}"] {
                    let text = format!("{bom}{}", clean.replace('\n', end));
                    let forms = [
                        utf16(&text, u16::to_le_bytes),
                        utf16(&text, u16::to_be_bytes),
                        text.into_bytes(),
                    ];
                    for form in forms {
                        assert!(read(&form[..], LIMITS).expect("text") == clean);
                    }
                }
            }
        }
    }

    #[test]
    fn malformed_text_is_refused_and_never_replaced() {
        assert!(refusal(&b"a\nZ\xfcrich"[..]).starts_with("line 2 is not valid UTF-8"));
        assert!(refusal(&b"\xff\xfea\0b"[..]).contains("UTF-16"));
        assert!(refusal(&b"\xff\xfe\x00\xd8a\0"[..]).contains("UTF-16"));
        assert!(refusal(&b"\xff\xfe\0\0a\0\0\0"[..]).contains("UTF-32"));
        assert!(refusal(&b"\x1f\x8b\x08"[..]).contains("compressed"));
    }

    #[test]
    fn endless_input_is_refused_at_its_limit() {
        assert!(refusal(b"a\n".chain(io::repeat(b'x'))).starts_with("line 2 is too long"));
        assert!(refusal(io::repeat(b'\n')).contains("the limit is 1 MiB"));
        let mut blank = Lines::new(io::repeat(b'\n'), LIMITS);
        assert!(blank.next_non_blank().is_err());
    }

    #[test]
    fn input_of_exactly_the_limit_is_read() {
        let limits = Limits::total(4);
        assert_eq!(read(&b"abcd"[..], limits).expect("fits"), "abcd\n");
        assert!(read(&b"abcd\n"[..], limits).is_err());
    }
}

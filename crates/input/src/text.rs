//! The text reader: UTF-8, or UTF-16 with a byte order mark (BOM), with lines that end in LF, CRLF
//! or CR.
//!
//! Other input, and input over a limit, is an error of kind [`io::ErrorKind::InvalidData`]. It is
//! never truncated.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use bytesize::ByteSize;
use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

use crate::limits::Limits;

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
    let mut lines = Lines::new(decode(input, limits), limits);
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

/// The reader that [`decode`] returns.
pub type Decoder<R> = DecodeReaderBytes<Limited<R>, Vec<u8>>;

/// Strips the byte order mark of `input`, and transcodes UTF-16 to UTF-8. Any other bytes pass
/// unchanged, so the consumer must validate them.
pub fn decode<R: Read>(input: R, limits: Limits) -> Decoder<R> {
    let limited = Limited {
        input,
        bytes_read: 0,
        bytes_max: limits.total_bytes_max,
    };
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(limited)
}

/// A reader that fails once its input exceeds a size limit.
#[derive(Debug)]
pub struct Limited<R> {
    input: R,
    bytes_read: u64,
    bytes_max: u64,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes_read += count as u64;
        if self.bytes_read > self.bytes_max {
            return Err(too_long("the input", self.bytes_max));
        }
        Ok(count)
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
                let text = String::from_utf8(line).ok();
                let text = text.filter(|text| !text.contains('\0'));
                self.line = text.ok_or_else(|| not_text(self.number))?;
                return Ok(true);
            }
        }
    }
}

/// Returns the error for a line with invalid UTF-8 or a zero byte, which no format of Catena has.
fn not_text(line: u64) -> io::Error {
    invalid(format!(
        "line {line} is not UTF-8 text: save the file as UTF-8, or unpack it if it is compressed"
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
                let text = clean.replace('\n', end);
                let marked = format!("\u{feff}{text}");
                let forms = [
                    utf16(&marked, u16::to_le_bytes),
                    utf16(&marked, u16::to_be_bytes),
                    marked.into_bytes(),
                    text.into_bytes(),
                ];
                for form in forms {
                    assert!(read(&form[..], LIMITS).expect("text") == clean);
                }
            }
        }
    }

    #[test]
    fn other_encodings_and_compressed_files_are_refused() {
        let latin1 = &b"a\nZ\xfcrich"[..];
        assert!(refusal(latin1).starts_with("line 2 is not UTF-8 text"));
        let (unmarked_utf16, utf32, gzip) = (b"a\0b\0", b"\xff\xfe\0\0a\0\0\0", b"\x1f\x8b\x08");
        for input in [&unmarked_utf16[..], utf32, gzip] {
            assert!(refusal(input).starts_with("line 1 is not UTF-8 text"));
        }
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

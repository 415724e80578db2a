//! Splits CSV (RFC 4180) into records and fields. It knows nothing about columns.
//!
//! It also accepts what people and `cat` add: spaces around a quoted field, and a byte order mark
//! before a record. It refuses overlong records and unbalanced quotes, which would silently turn
//! the following rows into one value.

use std::collections::BTreeSet;
use std::io::{self, BufRead};

use catena_input::limits::CSV_ROW_BYTES_MAX;
use catena_input::text::{invalid, too_long};

use super::backslash::{Doubt, LineEnd, escaped_byte};
use super::csv_header::delimiter_of;

const BOM: &[u8] = "\u{feff}".as_bytes();

pub(super) const fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// The way in which a file writes the separators and line ends within its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Escaping {
    /// In double quotes, as in RFC 4180 and spreadsheets
    Quotes,
    /// With backslashes, as PostgreSQL's COPY and MySQL's INTO OUTFILE do
    Backslash,
    /// With backslashes and in double quotes, as INTO OUTFILE does with ENCLOSED BY
    Enclosed,
    /// Not at all: quotes and backslashes are data
    None,
}

impl Escaping {
    pub(super) const fn has_backslashes(self) -> bool {
        matches!(self, Self::Backslash | Self::Enclosed)
    }
}

/// A field of a record, without its quotes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) is_quoted: bool,
}

/// A record, which spans several lines if a quoted field does.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    /// The line on which the record starts.
    pub(super) line: u64,
    /// True if a byte order mark precedes the record, so that another file starts there.
    pub(super) has_bom: bool,
    /// True if spaces were removed around a quoted field.
    pub(super) has_padded_quotes: bool,
    /// True if a quote after a space was taken as text, because its line does not close it.
    pub(super) has_open_quote: bool,
    /// The parts of a record with backslash escapes that could be meant differently.
    pub(super) doubts: BTreeSet<Doubt>,
    /// The record as written.
    text: Vec<u8>,
    /// The bytes of all fields.
    bytes: Vec<u8>,
    /// The end of each field in `bytes`, and whether it was quoted.
    ends: Vec<(u32, bool)>,
    /// The positions of the fields that are written as `\N`, in ascending order.
    nulls: Vec<usize>,
}

impl Record {
    /// Returns the record as written, without the spaces around it and its line end.
    pub(super) fn text(&self) -> &[u8] {
        self.text.trim_ascii()
    }

    pub(super) fn get(&self, at: usize) -> Option<Field<'_>> {
        let (end, is_quoted) = *self.ends.get(at)?;
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before].0);
        let bytes = &self.bytes[start as usize..end as usize];
        Some(Field { bytes, is_quoted })
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = &[u8]> {
        (0..).map_while(|at| Some(self.get(at)?.bytes))
    }

    /// Returns true if the field at `at` is SQL's NULL.
    pub(super) fn is_null(&self, at: usize) -> bool {
        self.nulls.binary_search(&at).is_ok()
    }

    /// Returns true if some field is in quotes.
    pub(super) fn has_quotes(&self) -> bool {
        self.ends.iter().any(|(_, is_quoted)| *is_quoted)
    }

    /// Returns true if the fields hold only white space.
    pub(super) fn is_blank(&self) -> bool {
        self.bytes.trim_ascii().is_empty()
    }

    /// Returns true if the record, which was read without backslash escapes, seems to have some.
    pub(super) fn seems_escaped(&self, delimiter: u8) -> bool {
        // With other separators than tabs, `\n` and the like are more often in paths or JSON.
        let is_escaped = |byte: u8| {
            byte == delimiter
                || is_line_end(byte)
                || delimiter == b'\t' && b"\\0Nbfnrtv".contains(&byte)
        };
        let is_escape = |pair: &[u8]| pair[0] == b'\\' && is_escaped(pair[1]);
        let mut fields = (0..).map_while(|at| self.get(at));
        self.text().windows(2).any(is_escape)
            || self.text().ends_with(b"\\")
            || fields.any(|field| !field.is_quoted && field.bytes == b"\\N")
    }

    /// Returns true if a backslash precedes a quote.
    pub(super) fn has_escaped_quote(&self) -> bool {
        self.text.windows(2).any(|pair| pair == b"\\\"")
    }

    fn bad_quote(&self, why: &str, escaping: Escaping) -> io::Error {
        let advice = if escaping.has_backslashes() {
            "inside quotes, write a quote as \\\" and a backslash as \\\\"
        } else if self.has_escaped_quote() {
            "if \\\" stands for a quote, as in MySQL's files, pass --escaping enclosed"
        } else {
            "inside quotes, write a quote as \"\", or pass --escaping none if quotes are data"
        };
        invalid(format!("line {}: {why}; {advice}", self.line))
    }
}

/// A reader of records.
#[derive(Debug)]
pub(super) struct Records<R> {
    input: R,
    delimiter: u8,
    /// True if spaces before a quote are never data. Otherwise they are skipped only if the rest of
    /// the field is quoted and on the same line, so that ` "so" she said` stays as written.
    pub(super) is_padded: bool,
    pub(super) escaping: Escaping,
    pub(super) line_end: LineEnd,
    line: u64,
    is_after_cr: bool,
    /// The bytes read for the current record, including the empty lines before it.
    record_bytes: u64,
}

impl<R: BufRead> Records<R> {
    /// Creates a reader of `input`, whose first line has the number `line`.
    pub(super) const fn new(input: R, delimiter: u8, line: u64) -> Self {
        Self {
            input,
            delimiter,
            is_padded: false,
            escaping: Escaping::Quotes,
            line_end: LineEnd::Any,
            line,
            is_after_cr: false,
            record_bytes: 0,
        }
    }

    /// Reads the next record that is not an empty line. Returns false at the end of the input.
    pub(super) fn read(&mut self, record: &mut Record) -> io::Result<bool> {
        (record.has_padded_quotes, record.has_open_quote) = (false, false);
        (record.has_bom, self.record_bytes) = (false, 0);
        record.text.clear();
        record.bytes.clear();
        record.ends.clear();
        record.nulls.clear();
        record.doubts.clear();
        let mut is_empty = true;
        while is_empty {
            let is_in_crlf = self.is_after_cr && self.line_end != LineEnd::Cr;
            record.text.clear();
            record.line = self.line;
            if !self.append_line(record)? {
                return Ok(false);
            }
            let marks = record
                .text
                .chunks(BOM.len())
                .take_while(|chunk| *chunk == BOM);
            let bom_bytes = marks.count() * BOM.len();
            record.text.drain(..bom_bytes);
            record.has_bom |= bom_bytes > 0;
            is_empty = record.text.is_empty()
                || is_in_crlf && record.text == b"\n"
                || self.ends_record(record, 0)?;
        }
        let mut at = 0;
        loop {
            at = self.field(record, at)?;
            if record.text.get(at) != Some(&self.delimiter) {
                return Ok(true);
            }
            at += 1;
        }
    }

    /// Adds the field that starts at `start` of the record's text, and returns its end.
    fn field(&mut self, record: &mut Record, start: usize) -> io::Result<usize> {
        let opening = self.after_spaces(&record.text, start);
        let mut is_quoted =
            self.escaping == Escaping::Quotes && record.text.get(opening) == Some(&b'"');
        if is_quoted && opening > start && !self.is_padded {
            let closing = closing_quote(&record.text, opening + 1);
            let end = closing.map(|at| self.after_spaces(&record.text, at + 1));
            is_quoted = end.is_some_and(|end| self.is_field_end(&record.text, end));
            record.has_open_quote |= closing.is_none();
        }
        let mut end = start;
        if is_quoted {
            let closing = self.unquote(record, opening + 1)?;
            end = self.after_spaces(&record.text, closing + 1);
            if !self.is_field_end(&record.text, end) {
                return Err(record.bad_quote("text follows a closing quote", self.escaping));
            }
            record.has_padded_quotes |= opening > start || end > closing + 1;
        } else if self.escaping.has_backslashes() {
            is_quoted =
                self.escaping == Escaping::Enclosed && record.text.get(start) == Some(&b'"');
            end = self.unescape(record, start, is_quoted)?;
        } else {
            while !self.is_field_end(&record.text, end) {
                end += 1;
            }
            record.bytes.extend_from_slice(&record.text[start..end]);
        }
        // `CSV_ROW_BYTES_MAX` is far below 4 GiB.
        record.ends.push((record.bytes.len() as u32, is_quoted));
        Ok(end)
    }

    /// Adds the content of a quoted field, which starts at `start` and may need further lines.
    /// Returns the position of its closing quote.
    fn unquote(&mut self, record: &mut Record, start: usize) -> io::Result<usize> {
        let mut searched = start;
        let closing = loop {
            if let Some(closing) = closing_quote(&record.text, searched) {
                break closing;
            }
            searched = record.text.len();
            if !self.append_line(record)? {
                return Err(record.bad_quote("a quote is never closed", self.escaping));
            }
        };
        let mut content = record.text[start..closing].iter();
        while let Some(&byte) = content.next() {
            record.bytes.push(byte);
            if byte == b'"' {
                content.next();
            }
        }
        Ok(closing)
    }

    /// Adds the content of a field with backslash escapes, and returns its end.
    fn unescape(
        &mut self,
        record: &mut Record,
        start: usize,
        is_quoted: bool,
    ) -> io::Result<usize> {
        let (mut at, mut is_open) = (start + usize::from(is_quoted), is_quoted);
        while at < record.text.len() || self.append_line(record)? {
            if !is_open && (record.text[at] == self.delimiter || self.ends_record(record, at)?) {
                break;
            }
            if let [b'\\', b'0', b'0'..=b'7', b'0'..=b'7', ..] = record.text[at..] {
                record.doubts.insert(Doubt::Octal);
            }
            if matches!(record.text[at..], [b'\\'] | [b'\\', b'\n' | b'\r'])
                && self.input.fill_buf()?.is_empty()
            {
                record.doubts.insert(Doubt::Truncated);
            }
            let (byte, length) = match record.text[at..] {
                _ if is_quoted && !is_open => {
                    return Err(record.bad_quote("text follows a closing quote", self.escaping));
                }
                [b'"', b'"', ..] if is_open => (b'"', 2),
                [b'"', ..] if is_open => {
                    (at, is_open) = (at + 1, false);
                    continue;
                }
                [b'\\', _, ..] => escaped_byte(&record.text[at + 1..]),
                _ => (record.text[at], 1),
            };
            record.bytes.push(byte);
            at += length;
        }
        match record.text[start..at] {
            _ if is_open => return Err(record.bad_quote("a quote is never closed", self.escaping)),
            [b'\\', b'N'] => {
                record.bytes.pop();
                record.nulls.push(record.ends.len());
            }
            [b'N', b'U', b'L', b'L'] if self.escaping == Escaping::Enclosed => {
                record.doubts.insert(Doubt::Null);
            }
            [b'"', ..] if !is_quoted => {
                record.doubts.insert(Doubt::Quotes);
            }
            _ => {}
        }
        Ok(at)
    }

    /// Returns true if the byte at `at`, which is neither escaped nor quoted, ends the record.
    fn ends_record(&mut self, record: &mut Record, at: usize) -> io::Result<bool> {
        let byte = record.text[at];
        if !is_line_end(byte) || self.line_end == LineEnd::Any {
            return Ok(is_line_end(byte));
        }
        let next = self.input.fill_buf()?.first().copied();
        let found = LineEnd::of(byte, next);
        if found == self.line_end || (self.line_end, byte) == (LineEnd::Cr, b'\r') || next.is_none()
        {
            return Ok(true);
        }
        // A header starts another file, which has its own line ends.
        let is_first_line = !record.text[..at].iter().rev().copied().any(is_line_end);
        if is_first_line && delimiter_of(&record.text).is_some() {
            self.line_end = found;
            return Ok(true);
        }
        if found != LineEnd::Cr {
            record.doubts.insert(Doubt::LineEnd);
        }
        Ok(false)
    }

    /// Appends the input up to and including the next CR or LF to the record's text. Returns false
    /// at the end of the input.
    fn append_line(&mut self, record: &mut Record) -> io::Result<bool> {
        let before = record.text.len();
        loop {
            let chunk = self.input.fill_buf()?;
            if chunk.is_empty() {
                return Ok(record.text.len() > before);
            }
            let end = chunk.iter().position(|byte| is_line_end(*byte));
            let length = end.map_or(chunk.len(), |end| end + 1);
            self.record_bytes += length as u64;
            if self.record_bytes > CSV_ROW_BYTES_MAX {
                let subject = format!("the row in line {}", record.line);
                return Err(too_long(&subject, CSV_ROW_BYTES_MAX));
            }
            record.text.extend_from_slice(&chunk[..length]);
            self.input.consume(length);
            if end.is_some() {
                self.line += u64::from(!(self.is_after_cr && record.text[before..] == *b"\n"));
                self.is_after_cr = record.text.ends_with(b"\r");
                return Ok(true);
            }
        }
    }

    fn after_spaces(&self, text: &[u8], at: usize) -> usize {
        let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t') && **byte != self.delimiter;
        at + text[at..].iter().take_while(is_space).count()
    }

    fn is_field_end(&self, text: &[u8], at: usize) -> bool {
        text.get(at)
            .is_none_or(|byte| *byte == self.delimiter || is_line_end(*byte))
    }
}

/// Returns the position of the first quote from `at` on that is not doubled.
fn closing_quote(text: &[u8], mut at: usize) -> Option<usize> {
    loop {
        at += text[at..].iter().position(|byte| *byte == b'"')?;
        if text.get(at + 1) != Some(&b'"') {
            return Some(at);
        }
        at += 2;
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::rng::Rng;

    use super::*;

    #[test]
    fn any_fields_survive_quoting_and_any_buffer_size() {
        const PIECES: [&str; 8] = ["a", " ", "\t", ",", "\"", "\r", "\n", "\u{feff}"];
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let mut below = |count: usize| rng.index(count);
            let (mut text, mut expected) = (String::new(), Vec::new());
            for _ in 0..4 {
                let mut field = || -> String { (0..below(4)).map(|_| PIECES[below(8)]).collect() };
                let fields = [field(), field(), field()];
                let written = fields.each_ref().map(|field| {
                    if !field.contains([',', '"', '\r', '\n', '\u{feff}']) {
                        return field.clone();
                    }
                    format!("\"{}\"", field.replace('"', "\"\""))
                });
                text += &(written.join(",") + ["\n", "\r\n", "\r"][below(3)]);
                expected.push(fields.map(String::into_bytes).to_vec());
            }
            let input = io::BufReader::with_capacity(1 + below(9), text.as_bytes());
            let (mut records, mut record) = (Records::new(input, b',', 1), Record::default());
            let mut found: Vec<Vec<_>> = Vec::new();
            while records.read(&mut record).expect("valid") {
                found.push(record.fields().map(<[u8]>::to_vec).collect());
            }
            assert_eq!(found, expected, "seed {seed}: {text:?}");
        }
    }
}

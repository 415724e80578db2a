//! Reads the rows of an import from CSV (RFC 4180) with `key` and `value` columns, and optionally
//! `ttl` or `ttl_ms`.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use catena_input::limits::CSV_ROW_BYTES_MAX;
use catena_input::text::{invalid, too_long};
use csv::{ByteRecord, ReaderBuilder};

use super::rows::{Row, Summary};
use crate::commands::data::object;

const DELIMITERS: [u8; 4] = *b",;\t|";
const COLUMNS: [&str; 4] = ["key", "value", "ttl", "ttl_ms"];
/// The number of lines that are searched for the header, since a spreadsheet may have a title above
/// it.
const HEADER_LINE_MAX: u64 = 20;

/// The CSV header: its position in the input, its delimiter and its column names.
#[derive(Debug)]
pub(super) struct Header {
    /// The byte offset of the header in the input.
    pub(super) offset: usize,
    line: u64,
    has_title: bool,
    delimiter: u8,
    names: ByteRecord,
}

fn reader<R: Read>(input: R, delimiter: u8) -> csv::Reader<R> {
    let mut builder = ReaderBuilder::new();
    builder
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true);
    builder.from_reader(input)
}

/// Returns true if a header field names the column `name`. Case, spaces and punctuation are
/// ignored, so that `TTL (ms)` matches `ttl_ms`.
fn is_named(field: &[u8], name: &str) -> bool {
    let is_letter = |byte: &u8| !b" \t_-()".contains(byte);
    let letters = field.iter().map(u8::to_ascii_lowercase).filter(is_letter);
    letters.eq(name.bytes().filter(is_letter))
}

/// Finds the first line that has the fields `key` and `value`.
pub(super) fn find_header(start: &[u8]) -> Option<Header> {
    let (mut offset, mut line) = (0, 1);
    for text in start.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
        for delimiter in DELIMITERS {
            let mut names = ByteRecord::new();
            reader(text, delimiter).read_byte_record(&mut names).ok()?;
            let has = |name| names.iter().any(|field| is_named(field, name));
            if has("key") && has("value") {
                let has_title = !start[..offset].trim_ascii().is_empty();
                return Some(Header {
                    offset,
                    line,
                    has_title,
                    delimiter,
                    names,
                });
            }
        }
        line += u64::from(!(text == b"\n" && start[..offset].ends_with(b"\r")));
        offset += text.len();
        if line > HEADER_LINE_MAX {
            break;
        }
    }
    None
}

/// A reader of CSV rows.
#[derive(Debug)]
pub(super) struct CsvRows<R> {
    reader: csv::Reader<Strict<R>>,
    record: ByteRecord,
    header: ByteRecord,
    /// The field index of each of [`COLUMNS`] in a record; `None` if the header lacks that column.
    columns: [Option<usize>; COLUMNS.len()],
    /// True if the header is written as `key, value`, so that spaces around fields are not data.
    is_padded: bool,
    header_repeats: bool,
    number: u64,
}

impl<R: Read> CsvRows<R> {
    /// Creates a reader of `input`, which must start at the header line. Adds warnings about
    /// ignored text and columns to `summary`.
    pub(super) fn new(input: R, header: Header, summary: &mut Summary) -> io::Result<Self> {
        let mut warn = |warning: String| summary.warnings.push(warning);
        if header.has_title {
            warn(format!(
                "the text above the header in line {} is ignored",
                header.line
            ));
        }
        let mut columns = [None; COLUMNS.len()];
        let (mut is_padded, mut ignored) = (false, Vec::new());
        for (at, field) in header.names.iter().enumerate() {
            match COLUMNS.iter().position(|name| is_named(field, name)) {
                Some(known) if columns[known].replace(at).is_some() => {
                    return Err(invalid(format!(
                        "the header has `{}` twice",
                        COLUMNS[known]
                    )));
                }
                Some(_) => is_padded |= field.trim_ascii() != field,
                None if field.is_empty() || is_named(field, "version") => {}
                None => ignored.push(String::from_utf8_lossy(field)),
            }
        }
        if !ignored.is_empty() {
            warn(format!("these columns are ignored: {}", ignored.join(", ")));
        }
        if is_padded {
            warn(
                "the header has spaces around its names, so spaces around all fields are removed"
                    .into(),
            );
        }
        let strict = Strict {
            input,
            delimiter: header.delimiter,
            state: Position::FieldStart,
            previous: 0,
            line: header.line,
            row_line: header.line,
            row_bytes: 0,
        };
        let mut rows = Self {
            reader: reader(strict, header.delimiter),
            record: ByteRecord::new(),
            header: header.names,
            columns,
            is_padded,
            header_repeats: false,
            number: 0,
        };
        rows.read_record()?;
        Ok(rows)
    }

    fn read_record(&mut self) -> io::Result<bool> {
        let read = self.reader.read_byte_record(&mut self.record);
        read.map_err(|why| match why.into_kind() {
            csv::ErrorKind::Io(why) => why,
            other => invalid(format!("{other:?}")),
        })
    }

    /// Returns the next row that is not blank.
    pub(super) fn next_row(&mut self, summary: &mut Summary) -> io::Result<Option<Row>> {
        while self.read_record()? {
            self.number += 1;
            if self.record.as_slice().trim_ascii().is_empty() {
                continue;
            }
            let location = || format!("row {} after the header", self.number);
            if self.record == self.header && !self.header_repeats {
                summary.warnings.push(format!(
                    "{} repeats the header, and is imported as data",
                    location()
                ));
                self.header_repeats = true;
            }
            let row = self
                .row()
                .map_err(|why| invalid(format!("{}: {why}", location())));
            return row.map(Some);
        }
        Ok(None)
    }

    fn row(&self) -> Result<Row, String> {
        let is_unnamed = |at| self.header.get(at).is_none_or(<[u8]>::is_empty);
        let last_named = (0..self.header.len()).rfind(|at| !is_unnamed(*at));
        let named = last_named.map_or(0, |at| at + 1);
        if self
            .record
            .iter()
            .skip(named)
            .any(|field| !field.is_empty())
        {
            return Err(format!(
                "it has {} fields and the header has {named}: put quotes around a value that contains the separator",
                self.record.len()
            ));
        }
        let [key, value, ttl, ttl_ms] = self.columns.map(|column| self.field(column));
        let required = |field: Option<&str>, name| {
            let field = field.ok_or_else(|| format!("it has no `{name}` field"));
            field.map(|text| Bytes::copy_from_slice(text.as_bytes()))
        };
        let is_set = |text: &&str| !text.trim().is_empty();
        let ttl = object::ttl(ttl?.filter(is_set), ttl_ms?.filter(is_set))?.and_then(|ttl| ttl.0);
        if ttl == Some(Duration::ZERO) {
            return Err(
                "`ttl_ms` is 0: leave the field empty for a key that does not expire".into(),
            );
        }
        Row::new(required(key?, "key")?, required(value?, "value")?, ttl)
    }

    fn field(&self, column: Option<usize>) -> Result<Option<&str>, &'static str> {
        let Some(field) = column.and_then(|at| self.record.get(at)) else {
            return Ok(None);
        };
        let text =
            str::from_utf8(field).or(Err("it is not valid UTF-8: save the file as UTF-8"))?;
        match text.trim_ascii() {
            _ if !self.is_padded => Ok(Some(text)),
            trimmed if trimmed.starts_with('"') && !text.starts_with('"') => {
                Err("a space precedes an opening quote: remove the spaces around the separators")
            }
            trimmed => Ok(Some(trimmed)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    FieldStart,
    Unquoted,
    Quoted,
    AfterQuote,
}

/// A reader adapter that rejects input which the `csv` crate would accept: overlong rows, and
/// unbalanced quotes, which would silently turn the following rows into one value.
#[derive(Debug)]
struct Strict<R> {
    input: R,
    delimiter: u8,
    state: Position,
    previous: u8,
    line: u64,
    /// The line on which the current row starts.
    row_line: u64,
    /// The bytes read for the current row, including the blank lines before it.
    row_bytes: u64,
}

impl<R> Strict<R> {
    fn on_byte(&mut self, byte: u8) -> io::Result<()> {
        let is_line_end = matches!(byte, b'\n' | b'\r');
        self.line += u64::from(is_line_end && (self.previous, byte) != (b'\r', b'\n'));
        self.row_bytes += 1;
        if self.row_bytes > CSV_ROW_BYTES_MAX {
            return Err(too_long(
                &format!("the row in line {}", self.row_line),
                CSV_ROW_BYTES_MAX,
            ));
        }
        self.state = match (self.state, byte) {
            (Position::Quoted, b'"') => Position::AfterQuote,
            (Position::Quoted, _) | (Position::FieldStart | Position::AfterQuote, b'"') => {
                Position::Quoted
            }
            _ if is_line_end || byte == self.delimiter => Position::FieldStart,
            (Position::AfterQuote, _) => return Err(self.bad_quote("text follows a closing quote")),
            _ => Position::Unquoted,
        };
        if is_line_end && self.state == Position::FieldStart {
            self.row_line = self.line;
            if !matches!(self.previous, b'\n' | b'\r') {
                self.row_bytes = 0;
            }
        }
        self.previous = byte;
        Ok(())
    }

    fn bad_quote(&self, why: &str) -> io::Error {
        let line = self.row_line;
        invalid(format!(
            "line {line}: {why}; inside quotes, write a quote as \"\""
        ))
    }
}

impl<R: Read> Read for Strict<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if count == 0 && self.state == Position::Quoted {
            return Err(self.bad_quote("a quote is never closed"));
        }
        buffer[..count]
            .iter()
            .try_for_each(|byte| self.on_byte(*byte))?;
        Ok(count)
    }
}

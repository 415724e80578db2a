//! Finds the header of a CSV file, and reads from it what each field of a row means.

use std::time::Duration;

use bytes::Bytes;

use super::backslash::LineEnd;
use super::csv_records::{Escaping, Record, Records, is_line_end};
use super::rows::Row;
use crate::commands::data::object;

const DELIMITERS: [u8; 4] = *b",;\t|";
const COLUMNS: [&str; 4] = ["key", "value", "ttl", "ttl_ms"];
/// The number of lines that are searched for the header, since a spreadsheet may have a title above
/// it.
pub(super) const HEADER_LINE_MAX: u64 = 20;

/// The position and the delimiter of the first header.
#[derive(Debug)]
pub(super) struct Start {
    /// The byte offset of the header in the input.
    pub(super) offset: usize,
    pub(super) line: u64,
    pub(super) has_title: bool,
    pub(super) delimiter: u8,
    /// The line ends of the header and of the rows, if the file has backslash escapes.
    pub(super) line_ends: (LineEnd, LineEnd),
}

/// Returns true if a header field names the column `name`. Case, spaces and punctuation are
/// ignored, so that `TTL (ms)` matches `ttl_ms`.
fn is_named(field: &[u8], name: &str) -> bool {
    let is_letter = |byte: &u8| !b" \t_-()".contains(byte);
    let letters = field.iter().map(u8::to_ascii_lowercase).filter(is_letter);
    letters.eq(name.bytes().filter(is_letter))
}

/// Returns true if a header field needs no warning: it is a column, or one that `scan` prints.
fn is_known(field: &[u8]) -> bool {
    is_named(field, "version") || COLUMNS.iter().any(|name| is_named(field, name))
}

/// Returns true if the record has the fields `key` and `value`.
pub(super) fn has_names(record: &Record) -> bool {
    let has = |name| record.fields().any(|field| is_named(field, name));
    has("key") && has("value")
}

/// Returns the delimiter with which `text` starts with a header.
pub(super) fn delimiter_of(text: &[u8]) -> Option<u8> {
    let mut record = Record::default();
    DELIMITERS.into_iter().find(|delimiter| {
        Records::new(text, *delimiter, 1).read(&mut record).is_ok() && has_names(&record)
    })
}

/// Finds the first line that has the fields `key` and `value`.
pub(super) fn find(start: &[u8]) -> Option<Start> {
    let (mut offset, mut line) = (0, 1);
    for text in start.split_inclusive(|byte| is_line_end(*byte)) {
        if !text.trim_ascii().is_empty()
            && let Some(delimiter) = delimiter_of(&start[offset..])
        {
            return Some(Start {
                offset,
                line,
                has_title: !start[..offset].trim_ascii().is_empty(),
                delimiter,
                line_ends: LineEnd::of_header_and_rows(&start[offset..], delimiter),
            });
        }
        line += u64::from(!(text == b"\n" && start[..offset].ends_with(b"\r")));
        offset += text.len();
        if line > HEADER_LINE_MAX {
            break;
        }
    }
    None
}

/// The position of the spaces around a header's names. Spaces at the same position in a row are not
/// data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Padding {
    None,
    /// As in `key, value` and `"key", "value"`.
    OutsideQuotes,
    /// As in `"key"," value"`.
    InsideQuotes,
}

/// A header, which applies to the rows up to the next one.
#[derive(Debug)]
pub(super) struct Header {
    names: Record,
    /// The number of fields up to the last one that has a name.
    width: usize,
    /// The field index of each of [`COLUMNS`] in a record; `None` if the header lacks that column.
    columns: [Option<usize>; COLUMNS.len()],
    padding: Padding,
}

impl Header {
    pub(super) fn new(names: Record) -> Result<Self, String> {
        let (mut columns, mut width) = ([None; COLUMNS.len()], 0);
        let mut padding = Padding::None;
        if names.has_padded_quotes {
            padding = Padding::OutsideQuotes;
        }
        for (at, field) in (0..).map_while(|at| Some((at, names.get(at)?))) {
            if !field.bytes.is_empty() {
                width = at + 1;
            }
            let Some(known) = COLUMNS.iter().position(|name| is_named(field.bytes, name)) else {
                continue;
            };
            if columns[known].replace(at).is_some() {
                return Err(format!("the header has `{}` twice", COLUMNS[known]));
            }
            let is_padded = field.bytes.trim_ascii() != field.bytes;
            if is_padded && field.is_quoted {
                padding = Padding::InsideQuotes;
            } else if is_padded {
                padding = padding.max(Padding::OutsideQuotes);
            }
        }
        Ok(Self {
            names,
            width,
            columns,
            padding,
        })
    }

    /// Returns the header as written.
    pub(super) fn text(&self) -> &[u8] {
        self.names.text()
    }

    pub(super) fn is_padded(&self) -> bool {
        self.padding != Padding::None
    }

    /// Returns the names of the columns that are not imported.
    pub(super) fn ignored(&self) -> Vec<String> {
        let ignored = self
            .names
            .fields()
            .filter(|field| !field.trim_ascii().is_empty() && !is_known(field));
        let text = |field: &[u8]| String::from_utf8_lossy(field.trim_ascii()).into_owned();
        ignored.map(text).collect()
    }

    /// Returns true if each field of `record` is a known name, or the same as in this header.
    pub(super) fn is_like(&self, record: &Record) -> bool {
        let is_same = |at, field| self.names.get(at).map_or(&[][..], |name| name.bytes) == field;
        let mut fields = record.fields().enumerate();
        fields.all(|(at, field)| is_known(field) || is_same(at, field))
    }

    /// Returns true if `record` is a line of dashes, as under the header of a Markdown table.
    pub(super) fn is_underlined_by(&self, record: &Record) -> bool {
        let text = record.text();
        let is_drawn = |byte: &u8| b"-=:+ ".contains(byte) || DELIMITERS.contains(byte);
        let has_dash = |field: &&[u8]| field.contains(&b'-') || field.contains(&b'=');
        // `-,-` and `---,` may be rows.
        let is_wide = record.fields().any(|field| field.len() > 1) || text.starts_with(b"|");
        let spans_columns = record.fields().filter(has_dash).count() > 1
            || text.windows(3).any(|part| part == b"-+-");
        text.iter().all(is_drawn) && is_wide && spans_columns
    }

    /// Returns true if `record` has several lines, and each has as many tabs as a row.
    pub(super) fn fits_each_line_of(&self, record: &Record) -> bool {
        let lines = record.text().split(|byte| is_line_end(*byte));
        let mut lines = lines.filter(|line| !line.is_empty());
        let is_row = |line: &[u8]| line.split(|byte| *byte == b'\t').count() == self.width;
        lines.clone().count() > 1 && lines.all(is_row)
    }

    /// Returns the row that `record` holds.
    pub(super) fn row(&self, record: &Record, escaping: Escaping) -> Result<Row, String> {
        let mut unnamed = record.fields().skip(self.width);
        if unnamed.any(|field| !field.is_empty()) {
            return Err(format!(
                "it has {} fields and the header has {}: put quotes around a value that contains \
                 the separator",
                record.fields().count(),
                self.width
            ));
        }
        for (name, column) in ["key", "value"].into_iter().zip(self.columns) {
            if column.is_some_and(|at| record.is_null(at)) {
                return Err(format!(
                    "its `{name}` is NULL (\\N), which cannot be stored: leave such rows out of the \
                     query, or replace NULL with COALESCE"
                ));
            }
        }
        let [key, value, ttl, ttl_ms] = self.columns.map(|column| self.field(record, column));
        let required = |field: Option<&[u8]>, name| -> Result<Bytes, String> {
            // Databases write binary columns as they are.
            if !escaping.has_backslashes() {
                text_of(field)?;
            }
            let field = field.ok_or_else(|| format!("it has no `{name}` field"));
            field.map(Bytes::copy_from_slice)
        };
        let ttl = object::ttl(text_of(ttl)?, text_of(ttl_ms)?)?.and_then(|ttl| ttl.0);
        if ttl == Some(Duration::ZERO) {
            return Err(
                "`ttl_ms` is 0: leave the field empty for a key that does not expire".into(),
            );
        }
        Row::new(required(key, "key")?, required(value, "value")?, ttl)
    }

    fn field<'a>(&self, record: &'a Record, column: Option<usize>) -> Option<&'a [u8]> {
        let field = record.get(column.filter(|at| !record.is_null(*at))?)?;
        Some(match (self.padding, field.is_quoted) {
            (Padding::None, _) | (Padding::OutsideQuotes, true) => field.bytes,
            (Padding::OutsideQuotes, false) | (Padding::InsideQuotes, _) => {
                field.bytes.trim_ascii()
            }
        })
    }
}

/// Returns the text of a field, or `None` if it is missing or blank.
fn text_of(field: Option<&[u8]>) -> Result<Option<&str>, &'static str> {
    let text = field.map(str::from_utf8).transpose();
    let text = text.or(Err("it is not valid UTF-8: save the file as UTF-8"))?;
    Ok(text.filter(|text| !text.trim().is_empty()))
}

//! The escapes and line ends of the text that MySQL and PostgreSQL write.
//!
//! MySQL escapes only the first byte of its line end. Any other CR or LF in its files is data.

use super::csv_records::is_line_end;
use super::rows::{Summary, Warning};

/// The bytes that end a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineEnd {
    Lf,
    CrLf,
    Cr,
    /// Any of the others.
    Any,
}

impl LineEnd {
    /// Returns the line end that starts with `byte`, which is CR or LF.
    pub(super) const fn of(byte: u8, next: Option<u8>) -> Self {
        match (byte, next) {
            (b'\n', _) => Self::Lf,
            (_, Some(b'\n')) => Self::CrLf,
            _ => Self::Cr,
        }
    }

    /// Returns the line ends of the header and of the rows with which `text` starts. They differ if
    /// no row ends like the header, which MySQL's users often add by hand.
    pub(super) fn of_header_and_rows(text: &[u8], delimiter: u8) -> (Self, Self) {
        let lines = outline(text, delimiter);
        let Some((&(width, header), lines)) = lines.split_first() else {
            return (Self::Any, Self::Any);
        };
        let mut candidates = [header, Self::Lf, Self::CrLf, Self::Cr].into_iter();
        let found = candidates.find(|wanted| lines.iter().any(|(_, end)| end == wanted));
        let found = found.unwrap_or(header);
        // If a row would have more fields than the header, the other line ends are not data.
        let mut rows = lines.split_inclusive(|(_, end)| [found, Self::CrLf].contains(end));
        let is_mixed = rows.any(|row| row.iter().map(|(count, _)| count).sum::<usize>() > width);
        (header, if is_mixed { Self::Any } else { found })
    }
}

/// Returns the number of delimiters and the end of each line. Escaped bytes count as neither.
fn outline(text: &[u8], delimiter: u8) -> Vec<(usize, LineEnd)> {
    let (mut lines, mut delimiters, mut at) = (Vec::new(), 0, 0);
    while let Some(&byte) = text.get(at) {
        delimiters += usize::from(byte == delimiter);
        let end = is_line_end(byte).then(|| LineEnd::of(byte, text.get(at + 1).copied()));
        if let Some(end) = end {
            lines.push((std::mem::take(&mut delimiters), end));
        }
        at += 1 + usize::from(byte == b'\\' || end == Some(LineEnd::CrLf));
    }
    lines.push((delimiters, LineEnd::Any));
    lines
}

/// A part of a row that MySQL and other writers could mean differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Doubt {
    Octal,
    LineEnd,
    Quotes,
    Binary,
    Blank,
    ByteOrderMark,
    Null,
    Truncated,
}

impl Doubt {
    pub(super) fn warn(self, line: u64, summary: &mut Summary) {
        summary.warn(Warning::Doubt(self), || {
            format!("line {line}: {}", self.advice())
        });
    }

    pub(super) const fn advice(self) -> &'static str {
        match self {
            Self::Octal => {
                "\\0 before digits is read as a zero byte, as MySQL means it; if it starts an octal \
                 number, write that in hex, as in \\x0a"
            }
            Self::LineEnd => {
                "a CR or LF is read as data, as MySQL means it; if it belongs to a line end, give \
                 all lines the same end"
            }
            Self::Quotes => {
                "the quotes around a field are read as data; if the file was written with ENCLOSED \
                 BY, pass --escaping enclosed"
            }
            Self::Binary => {
                "bytes that are not UTF-8 are imported as they are; if they are text, save the file \
                 as UTF-8"
            }
            Self::Null => {
                "NULL without quotes is read as text, although MySQL reads it as null; write \\N \
                 for null, or \"NULL\" for the text"
            }
            Self::Truncated => {
                "the input ends in a backslash or an escaped line end, which is read as data; check \
                 whether the file is truncated"
            }
            Self::Blank => "a row of white space is skipped; if it is data, put a \\ before it",
            Self::ByteOrderMark => {
                "a byte order mark is removed; if it is data, put a \\ before it"
            }
        }
    }
}

/// Returns the byte that the text after a backslash stands for, and the length of both.
pub(super) fn escaped_byte(text: &[u8]) -> (u8, usize) {
    let number = |digits: &[u8], radix, digits_max| {
        let digits = digits.iter().take(digits_max);
        let digits = digits.map_while(|digit| char::from(*digit).to_digit(radix));
        digits.fold((0, 0), |(sum, count), digit| {
            (sum * radix + digit, count + 1)
        })
    };
    let (byte, length) = match text {
        // MySQL writes this before digits too, and PostgreSQL writes no octal numbers.
        [b'0', ..] => (0, 1),
        [b'1'..=b'7', ..] => number(text, 8, 3),
        [b'x', first, ..] if first.is_ascii_hexdigit() => {
            let (byte, digits) = number(&text[1..], 16, 2);
            (byte, 1 + digits)
        }
        [b'b', ..] => (0x08, 1),
        [b't', ..] => (0x09, 1),
        [b'n', ..] => (0x0a, 1),
        [b'v', ..] => (0x0b, 1),
        [b'f', ..] => (0x0c, 1),
        [b'r', ..] => (0x0d, 1),
        [b'Z', ..] => (0x1a, 1),
        _ => (text[0].into(), 1),
    };
    (byte as u8, 1 + length)
}

#[cfg(test)]
mod tests {
    use std::io;

    use catena_input::limits::IMPORT;
    use catena_proto::rng::Rng;

    use super::super::csv_records::Escaping;
    use super::super::rows::{Row, Rows};
    use super::*;
    use crate::commands::data::room::Room;

    fn read(text: &[u8], escaping: Escaping) -> io::Result<Vec<Row>> {
        let mut rows = Rows::new(text, IMPORT, Some(escaping))?;
        std::iter::from_fn(|| rows.next_row().transpose()).collect()
    }

    /// Returns a field as `INTO OUTFILE` writes it.
    fn written(field: &[u8], delimiter: u8, quote: Option<u8>, line_end: &[u8]) -> Vec<u8> {
        let special = [b'\\', quote.unwrap_or(delimiter), line_end[0]];
        let escaped = field.iter().flat_map(|&byte| match byte {
            0 => vec![b'\\', b'0'],
            _ if special.contains(&byte) => vec![b'\\', byte],
            _ => vec![byte],
        });
        quote.into_iter().chain(escaped).chain(quote).collect()
    }

    #[test]
    fn any_bytes_survive_into_outfile() {
        const BYTES: &[u8] = b"\0\r\n\t\\\",. 017NZnx\x1a\xff";
        for seed in 0..2000 {
            let mut rng = Rng::new(seed);
            let (delimiter, quote) = (b"\t,"[rng.index(2)], [None, Some(b'"')][rng.index(2)]);
            let line_end = ["\n", "\r\n", "\r"][rng.index(3)].as_bytes();
            let mut bytes =
                || Vec::from_iter((0..rng.index(6)).map(|_| BYTES[rng.index(BYTES.len())]));
            let mut rows = vec![[b"key".to_vec(), b"value".to_vec()]];
            rows.extend((0..4).map(|_| [[bytes(), bytes()].join(&b'k'), bytes()]));
            if line_end == b"\r" {
                // An LF here would make the header end with CRLF.
                rows[1][0].insert(0, b'k');
            }
            let mut text = Vec::new();
            for row in &rows {
                let fields = row
                    .each_ref()
                    .map(|field| written(field, delimiter, quote, line_end));
                text.extend(fields.join(&delimiter));
                text.extend(line_end);
            }
            let case = format!("seed {seed}: {}", text.escape_ascii());
            let found = read(&text, Escaping::Backslash).expect(&case);
            let found = found
                .iter()
                .map(|row| [row.key.to_vec(), row.value.to_vec()]);
            assert_eq!(Vec::from_iter(found), rows[1..], "{case}");
        }
    }

    #[test]
    fn edited_files_are_read_and_each_guess_has_a_warning() {
        let doubt = |doubt| Some(Warning::Doubt(doubt));
        for (rest, value, warning) in [
            ("\na\t1\rb\t2\r", "1", None),
            ("\r\na\t1\nb\t2\r\n", "1", None),
            ("\na\t\"1\nb\t2\n", "\"1", doubt(Doubt::Quotes)),
            ("\ra\t1\rb\t2\r", "1", None),
            ("\r\na\t1\r\n\r\nb\t2\n", "1", None),
            ("\r\na\t1\nb\t2\n", "1", None),
            ("\na\t1\r\nb\t2\r\n", "1", Some(Warning::LineEnds)),
            (
                "\nkey\tvalue\r\na\t1\r\nkey\tvalue\nb\t2\n",
                "1",
                Some(Warning::Header),
            ),
            ("\na\t1\n\u{feff}b\t2\n", "1", doubt(Doubt::ByteOrderMark)),
            ("\na\t1\n \t\nb\t2\n", "1", doubt(Doubt::Blank)),
            ("\n\\\n\t \n\t\n \nb\t2\n", " ", None),
            ("\na\t1\r\nb\t2\n", "1\r", doubt(Doubt::LineEnd)),
            ("\na\t\\012\\Z\nb\t2\n", "\x0012\x1a", doubt(Doubt::Octal)),
            ("\na\t\"1\"\nb\t2\n", "\"1\"", doubt(Doubt::Quotes)),
        ] {
            let text = format!("key\tvalue{rest}").into_bytes();
            let rows = read(&text, Escaping::Backslash).expect(rest);
            let values = Vec::from_iter(rows.into_iter().map(|row| row.value));
            assert_eq!(values, [value, "2"], "{rest:?}");
            let rows = Rows::new(&text[..], IMPORT, Some(Escaping::Backslash));
            let warnings = rows
                .and_then(|rows| rows.check(&mut Room::default()))
                .expect(rest)
                .warnings;
            assert!(warnings.into_keys().eq(warning), "{rest:?}");
        }
    }

    #[test]
    fn nulls_and_unfinished_escapes_that_are_kept_have_a_warning() {
        let (backslash, enclosed) = (Some(Escaping::Backslash), Some(Escaping::Enclosed));
        for (escaping, row, value, advice) in [
            (None, "\"a\",\\N\n", "\\N", Some("--escaping enclosed")),
            (None, "a,\\N\n", "\\N", Some("--escaping backslash")),
            (None, "a,\"1\\\n2\"", "1\\\n2", Some("--escaping enclosed")),
            (None, "C:\\New,\"\\N\"\n", "\\N", None),
            (Some(Escaping::Quotes), "a,\\N\n", "\\N", None),
            (backslash, "a,1\\", "1\\", Some("truncated")),
            (backslash, "a,1\\\n", "1\n", Some("truncated")),
            (backslash, "a,1\\\\", "1\\", None),
            (backslash, "a,1\\\n\n", "1\n", None),
            (backslash, "a,NULL\n", "NULL", None),
            (enclosed, "a,NULL\n", "NULL", Some("as null")),
            (enclosed, "a,\"NULL\"\n", "NULL", None),
        ] {
            let text = format!("key,value\n{row}");
            let mut rows = Rows::new(text.as_bytes(), IMPORT, escaping).expect(row);
            assert_eq!(rows.next_row().expect(row).expect(row).value, value);
            let warnings = String::from_iter(
                rows.check(&mut Room::default())
                    .expect(row)
                    .warnings
                    .into_values(),
            );
            let is_expected = advice.map_or(warnings.is_empty(), |part| warnings.contains(part));
            assert!(is_expected, "{row:?}: {warnings}");
        }
    }

    #[test]
    fn malformed_rows_are_refused_with_their_cause() {
        let mixed_late = format!("key,value\r\n{}a,1\nb,2\r\n", "k,v\r\n".repeat(20_000));
        for (text, cause) in [
            ("key,value\na,\"1\\\"\nb,2\n", "never closed"),
            ("key,value\na,\"1\"2\n", "follows a closing quote"),
            ("key,value\na,\\N\n", "`value` is NULL"),
            ("key,value\n\\N,1\n", "`key` is NULL"),
            (mixed_late.as_str(), "the same end"),
        ] {
            let why = read(text.as_bytes(), Escaping::Enclosed).expect_err(cause);
            assert!(why.to_string().contains(cause), "{cause}: {why}");
        }
    }
}

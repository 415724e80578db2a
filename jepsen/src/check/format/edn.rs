//! A parser for the subset of EDN that histories use. It handles syntax only.
//!
//! Symbols, characters and numbers other than 64-bit integers are kept as text. A tag is dropped
//! and its value kept. A set is read as a vector. Nesting is limited, so that no input can overflow
//! the stack.

use super::parse::EVENT_VALUES_MAX;

/// The maximum nesting depth. Histories need four levels.
const DEPTH_MAX: u32 = 32;

/// An EDN value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::check) enum Edn {
    /// The literal `nil`.
    Nil,
    /// The literal `true` or `false`.
    Bool(bool),
    /// A 64-bit integer.
    Int(i64),
    /// A string.
    Text(String),
    /// A keyword, without its colon.
    Keyword(String),
    /// Any other token, as written.
    Word(String),
    /// A vector, list or set.
    Vector(Vec<Edn>),
    /// A map, with its entries in input order.
    Map(Vec<(Edn, Edn)>),
}

impl Edn {
    /// Returns the value for `keyword` if this is a map that has it.
    #[must_use]
    pub(in crate::check) fn get(&self, keyword: &str) -> Option<&Self> {
        let Self::Map(entries) = self else {
            return None;
        };
        entries
            .iter()
            .find(|(key, _)| matches!(key, Self::Keyword(name) if name == keyword))
            .map(|(_, value)| value)
    }
}

/// An EDN syntax error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} at byte {at}")]
pub(in crate::check) struct EdnError {
    /// The byte offset in the text.
    pub(in crate::check) at: usize,
    /// The description of the error.
    pub(in crate::check) what: &'static str,
}

/// Reads a sequence of values from a text.
#[derive(Debug)]
pub(in crate::check) struct Reader<'a> {
    text: &'a str,
    at: usize,
    /// The number of values read since the start of the current top-level value.
    values: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `text`.
    #[must_use]
    pub(in crate::check) const fn new(text: &'a str) -> Self {
        Self {
            text,
            at: 0,
            values: 0,
        }
    }

    /// Skips whitespace and comments, and returns the offset of the next value.
    pub(in crate::check) fn position(&mut self) -> usize {
        self.skip_whitespace();
        self.at
    }

    /// Skips `byte` if it comes next, and returns true if it did.
    pub(in crate::check) fn skip(&mut self, byte: u8) -> bool {
        self.skip_whitespace();
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    /// Returns the next value, or `None` at the end of the text.
    ///
    /// # Errors
    /// Fails if the next value is not valid EDN.
    pub(in crate::check) fn next_value(&mut self) -> Result<Option<Edn>, EdnError> {
        self.skip_whitespace();
        if self.at == self.text.len() {
            Ok(None)
        } else {
            self.values = 0;
            self.value(0).map(Some)
        }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn error<T>(&self, what: &'static str) -> Result<T, EdnError> {
        Err(EdnError { at: self.at, what })
    }

    fn skip_whitespace(&mut self) {
        while let Some(byte) = self.peek() {
            if byte == b';' {
                let rest = &self.text[self.at..];
                self.at += rest.find('\n').unwrap_or(rest.len());
            } else if byte.is_ascii_whitespace() || byte == b',' {
                self.at += 1;
            } else {
                return;
            }
        }
    }

    fn value(&mut self, depth: u32) -> Result<Edn, EdnError> {
        if depth == DEPTH_MAX {
            return self.error("nesting deeper than 32");
        }
        self.values += 1;
        if self.values > EVENT_VALUES_MAX {
            return self.error("too many values in one event (the limit is 2,000,000)");
        }
        self.skip_whitespace();
        match self.peek() {
            None => self.error("the text ends in the middle of a value"),
            Some(b'"') => self.text_value(),
            Some(b'[') => self.items(b']', depth).map(Edn::Vector),
            Some(b'(') => self.items(b')', depth).map(Edn::Vector),
            Some(b'{') => {
                let items = self.items(b'}', depth)?;
                if items.len() % 2 != 0 {
                    return self.error("a map ends after a key");
                }
                let mut entries = Vec::with_capacity(items.len() / 2);
                let mut items = items.into_iter();
                while let (Some(key), Some(value)) = (items.next(), items.next()) {
                    entries.push((key, value));
                }
                Ok(Edn::Map(entries))
            }
            Some(b'#') => {
                self.at += 1;
                if self.peek() == Some(b'{') {
                    return self.items(b'}', depth).map(Edn::Vector);
                }
                if self.word().is_empty() {
                    return self.error("a tag has no name");
                }
                self.value(depth + 1)
            }
            Some(b']' | b')' | b'}') => self.error("unmatched closing bracket"),
            Some(_) => {
                let word = self.word();
                if word.is_empty() {
                    self.error("not a value")
                } else {
                    Ok(word_value(word))
                }
            }
        }
    }

    fn items(&mut self, close: u8, depth: u32) -> Result<Vec<Edn>, EdnError> {
        self.at += 1;
        let mut items = Vec::new();
        loop {
            self.skip_whitespace();
            if self.peek() == Some(close) {
                self.at += 1;
                return Ok(items);
            }
            items.push(self.value(depth + 1)?);
        }
    }

    fn text_value(&mut self) -> Result<Edn, EdnError> {
        let mut text = String::new();
        let start = self.at + 1;
        let mut chars = self.text[start..].char_indices();
        while let Some((offset, char)) = chars.next() {
            match char {
                '"' => {
                    self.at = start + offset + 1;
                    return Ok(Edn::Text(text));
                }
                '\\' => match chars.next() {
                    Some((_, 'n')) => text.push('\n'),
                    Some((_, 't')) => text.push('\t'),
                    Some((_, 'r')) => text.push('\r'),
                    Some((_, same @ ('"' | '\\'))) => text.push(same),
                    _ => {
                        return self
                            .error("a string has an escape other than \\n \\t \\r \\\" \\\\");
                    }
                },
                char => text.push(char),
            }
        }
        self.error("unterminated string")
    }

    fn word(&mut self) -> &'a str {
        let rest = &self.text[self.at..];
        let ends = |char: char| char.is_whitespace() || ",\"[](){};".contains(char);
        let word = &rest[..rest.find(ends).unwrap_or(rest.len())];
        self.at += word.len();
        word
    }
}

fn word_value(word: &str) -> Edn {
    match word {
        "nil" => Edn::Nil,
        "true" => Edn::Bool(true),
        "false" => Edn::Bool(false),
        _ => match (word.strip_prefix(':'), word.parse()) {
            (Some(name), _) => Edn::Keyword(name.to_owned()),
            (None, Ok(number)) => Edn::Int(number),
            (None, Err(_)) => Edn::Word(word.to_owned()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Option<Edn>, EdnError> {
        Reader::new(text).next_value()
    }

    #[test]
    fn maps_vectors_strings_and_words_are_read() {
        let event = read(
            r#"; c
            #jepsen.Op{:process 3, :f :cas :value [1 -2] :ok true :s "a\"\n" :t nil :x 1.5}"#,
        )
        .expect("well formed")
        .expect("one value");
        assert_eq!(event.get("process"), Some(&Edn::Int(3)));
        assert_eq!(event.get("f"), Some(&Edn::Keyword("cas".into())));
        assert_eq!(
            event.get("value"),
            Some(&Edn::Vector(vec![Edn::Int(1), Edn::Int(-2)]))
        );
        assert_eq!(event.get("s"), Some(&Edn::Text("a\"\n".into())));
        assert_eq!(event.get("x"), Some(&Edn::Word("1.5".into())));
        assert_eq!(event.get("t"), Some(&Edn::Nil));
        assert_eq!(event.get("none"), None);
    }

    #[test]
    fn malformed_or_deeply_nested_text_is_an_error() {
        let deep = "[".repeat(100_000);
        for text in [
            "{", "{:a}", "]", "\"abc", "\"\\q\"", "#", "[1 2", "\"\\", "# {", &deep,
        ] {
            assert!(read(text).is_err(), "{text}");
        }
        assert_eq!(read("  ,, ; nothing"), Ok(None));
    }
}

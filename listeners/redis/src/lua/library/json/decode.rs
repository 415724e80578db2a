//! `cjson.decode`.

use mlua::{Error, MultiValue, Result, Value};

use super::{Settings, check_one_argument};
use crate::lua::library::{Args, type_name};
use crate::lua::number;
use crate::lua::run::VALUE_WORK;

pub(super) fn decode(args: &Args<'_>) -> Result<MultiValue> {
    check_one_argument(args)?;
    let text = args.string(1)?;
    args.run.charge(text.len() as u64 / 2)?;
    let mut decoder = Decoder {
        args,
        settings: args.run.settings.borrow().json,
        text: &text,
        at: 0,
        token_at: 0,
    };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => args.give(value),
        other => Err(decoder.unexpected("the end", &other)),
    }
}

enum Token {
    Scalar(Value),
    Punctuation(u8),
    Invalid(&'static str),
    End,
}

struct Decoder<'a> {
    args: &'a Args<'a>,
    settings: Settings,
    text: &'a [u8],
    at: usize,
    /// The offset of the latest token, or of what is wrong with it.
    token_at: usize,
}

impl Decoder<'_> {
    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        let (closing, expected) = match first {
            Token::Scalar(value) => return Ok(value),
            Token::Punctuation(b'[') => (b']', "comma or array end"),
            Token::Punctuation(b'{') => (b'}', "comma or object end"),
            other => return Err(self.unexpected("value", &other)),
        };
        let depth = depth + 1;
        if depth > self.settings.decode_depth {
            return Err(Error::runtime(format!(
                "Found too many nested data structures ({depth}) at character {}",
                self.at
            )));
        }
        let table = self.args.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, Token::Punctuation(found) if found == closing) {
            return Ok(Value::Table(table));
        }
        for index in 1.. {
            let key = if closing == b']' {
                Value::Integer(index)
            } else {
                let key = self.key(token)?;
                token = self.token()?;
                key
            };
            table.raw_set(key, self.value(token, depth)?)?;
            token = match self.token()? {
                Token::Punctuation(b',') => self.token()?,
                Token::Punctuation(found) if found == closing => break,
                other => return Err(self.unexpected(expected, &other)),
            };
        }
        Ok(Value::Table(table))
    }

    /// Checks a key, and reads the colon after it.
    fn key(&mut self, token: Token) -> Result<Value> {
        let Token::Scalar(key @ Value::String(_)) = token else {
            return Err(self.unexpected("object key string", &token));
        };
        match self.token()? {
            Token::Punctuation(b':') => Ok(key),
            other => Err(self.unexpected("colon", &other)),
        }
    }

    fn token(&mut self) -> Result<Token> {
        self.args.run.charge(VALUE_WORK)?;
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.token_at = self.at;
        let (token, length) = match &self.text[self.at..] {
            [] => (Token::End, 0),
            [b'"', ..] => return self.string(),
            [mark @ (b'[' | b']' | b'{' | b'}' | b',' | b':'), ..] => {
                (Token::Punctuation(*mark), 1)
            }
            rest if rest.starts_with(b"true") => (Token::Scalar(Value::Boolean(true)), 4),
            rest if rest.starts_with(b"false") => (Token::Scalar(Value::Boolean(false)), 5),
            rest if rest.starts_with(b"null") => (Token::Scalar(Value::NULL), 4),
            rest => {
                let in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
                let word = &rest[..rest.iter().take_while(in_word).count()];
                (self.number(word), word.len())
            }
        };
        self.at += length;
        Ok(token)
    }

    fn number(&self, word: &[u8]) -> Token {
        let unsigned = word.strip_prefix(b"-").unwrap_or(word);
        let standard = matches!(unsigned, [b'0'..=b'9', ..])
            && !matches!(unsigned, [b'0', b'0'..=b'9' | b'x' | b'X', ..]);
        let allowed = standard || (self.settings.decode_invalid && !word.starts_with(b"."));
        match (number::parse(word).filter(|_| allowed), word) {
            (Some(value), _) => Token::Scalar(Value::Number(value)),
            (None, [b'-' | b'0'..=b'9', ..]) => Token::Invalid("invalid number"),
            (None, _) => Token::Invalid("invalid token"),
        }
    }

    fn string(&mut self) -> Result<Token> {
        let mut out = Vec::new();
        self.at += 1;
        let problem = loop {
            let rest = &self.text[self.at..];
            let plain = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            self.args.run.append(&mut out, &rest[..plain])?;
            self.at += plain;
            let (character, length) = match &rest[plain..] {
                [b'"', ..] => {
                    self.at += 1;
                    return self.args.new_string(&out).map(Token::Scalar);
                }
                escape @ [b'\\', b'u', ..] => match unicode_escape(escape) {
                    Some(found) => found,
                    None => break "invalid unicode escape code",
                },
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(*byte), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'f', ..] => ('\x0C', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', ..] => break "invalid escape code",
                _ => break "unexpected end of string",
            };
            out.extend(character.encode_utf8(&mut [0; 4]).bytes());
            self.at += length;
        };
        self.token_at = self.at;
        Ok(Token::Invalid(problem))
    }

    fn unexpected(&self, expected: &str, found: &Token) -> Error {
        let found = match found {
            Token::Scalar(Value::LightUserData(_)) => "T_NULL",
            Token::Scalar(value) => &format!("T_{}", type_name(value).to_ascii_uppercase()),
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b',') => "T_COMMA",
            Token::Punctuation(_) => "T_COLON",
            Token::Invalid(problem) => problem,
            Token::End => "T_END",
        };
        Error::runtime(format!(
            "Expected {expected} but found {found} at character {}",
            self.token_at + 1
        ))
    }
}

/// Returns the character of a `\uXXXX` or of a surrogate pair, and the length of its escape.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |escape: &[u8; 6]| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter();
        digits.try_fold(0, |sum, digit| {
            Some(sum * 16 + char::from(*digit).to_digit(16)? as u16)
        })
    };
    let units = text.as_chunks().0.iter().map_while(unit);
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}

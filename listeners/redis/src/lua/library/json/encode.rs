//! `cjson.encode`.

use mlua::{Error, MultiValue, Result, Table, Value};

use super::{Settings, check_one_argument};
use crate::lua::library::args::FORMAT_WORK;
use crate::lua::library::{Args, entries, type_name};
use crate::lua::number;
use crate::lua::run::{Run, VALUE_WORK};

pub(super) fn encode(args: &Args<'_>) -> Result<MultiValue> {
    check_one_argument(args)?;
    let mut encoder = Encoder {
        run: args.run,
        settings: args.run.settings.borrow().json,
        out: Vec::new(),
    };
    encoder.value(args.get(1), 0)?;
    args.give_string(&encoder.out)
}

struct Encoder<'a> {
    run: &'a Run,
    settings: Settings,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.run.append(&mut self.out, bytes)
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.run.charge(VALUE_WORK)?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.put(b"null"),
            Value::Boolean(value) => self.put(if *value { b"true" } else { b"false" }),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(table) => self.table(table, depth + 1),
            other => match number::of(other) {
                Some(value) => self.number(value),
                None => Err(refused(type_name(other), "type not supported")),
            },
        }
    }

    fn number(&mut self, value: f64) -> Result<()> {
        self.run.charge(FORMAT_WORK)?;
        if !value.is_finite() && !self.settings.encode_invalid {
            return Err(refused("number", "must not be NaN or Inf"));
        }
        if !value.is_finite() && self.settings.invalid_as_null {
            return self.put(b"null");
        }
        self.put(number::format(value, self.settings.digits).as_bytes())
    }

    fn string(&mut self, mut text: &[u8]) -> Result<()> {
        self.run.charge(text.len() as u64 / 4)?;
        self.put(b"\"")?;
        let needs_escape =
            |byte: &u8| byte.is_ascii_control() || matches!(byte, b'"' | b'\\' | b'/');
        while let Some(at) = text.iter().position(needs_escape) {
            self.put(&text[..at])?;
            match text[at] {
                0x08 => self.put(b"\\b"),
                b'\t' => self.put(b"\\t"),
                b'\n' => self.put(b"\\n"),
                0x0C => self.put(b"\\f"),
                b'\r' => self.put(b"\\r"),
                byte if byte.is_ascii_control() => {
                    let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
                    self.put(&[b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)])
                }
                byte => self.put(&[b'\\', byte]),
            }?;
            text = &text[at + 1..];
        }
        self.put(text)?;
        self.put(b"\"")
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if depth > self.settings.encode_depth {
            return Err(Error::runtime(format!(
                "Cannot serialise, excessive nesting ({depth})"
            )));
        }
        if let Some(length) = self.array_length(table)? {
            for index in 1..=length {
                self.put(if index == 1 { b"[" } else { b"," })?;
                self.value(&table.raw_get(index)?, depth)?;
            }
            return self.put(b"]");
        }
        self.put(b"{")?;
        for (index, key) in entries::sorted_keys(self.run, table)?.iter().enumerate() {
            if index > 0 {
                self.put(b",")?;
            }
            self.key(key)?;
            self.value(&table.raw_get(key)?, depth)?;
        }
        self.put(b"}")
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        if let Value::String(text) = key {
            self.string(&text.as_bytes())?;
            return self.put(b":");
        }
        let value = number::of(key)
            .ok_or_else(|| refused(type_name(key), "table key must be a number or string"))?;
        self.put(b"\"")?;
        self.number(value)?;
        self.put(b"\":")
    }

    /// Returns `None` for a table that becomes an object, as the empty table does.
    fn array_length(&self, table: &Table) -> Result<Option<usize>> {
        let Some(indexes) = entries::indexes(self.run, table)?.filter(|indexes| indexes.count > 0)
        else {
            return Ok(None);
        };
        let settings = &self.settings;
        let dense_max = settings
            .sparse_safe
            .max(indexes.count * settings.sparse_ratio);
        if settings.sparse_ratio == 0 || indexes.greatest <= dense_max {
            Ok(Some(indexes.greatest))
        } else if settings.sparse_as_object {
            Ok(None)
        } else {
            Err(refused("table", "excessively sparse array"))
        }
    }
}

fn refused(kind: &str, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {reason}"))
}

//! The arguments of a library function, converted by the rules of Lua 5.1.

use std::fmt::Display;

use mlua::{BorrowedBytes, Error, Lua, MultiValue, Result, Value};

use super::type_name;
use crate::lua::number;
use crate::lua::run::Run;

/// The work of formatting a number.
pub(super) const FORMAT_WORK: u64 = 50;

/// One call of a library function. Positions count from 1, as in error messages.
pub(super) struct Args<'a> {
    pub(super) lua: &'a Lua,
    pub(super) run: &'a Run,
    pub(super) name: &'static str,
    pub(super) values: MultiValue,
}

impl Args<'_> {
    pub(super) fn count(&self) -> usize {
        self.values.len()
    }

    pub(super) fn get(&self, position: usize) -> &Value {
        self.values.get(position - 1).unwrap_or(&Value::Nil)
    }

    pub(super) fn is_true(&self, position: usize) -> bool {
        !matches!(self.get(position), Value::Nil | Value::Boolean(false))
    }

    pub(super) fn bad(&self, position: usize, reason: impl Display) -> Error {
        let name = self.name;
        Error::runtime(format!("bad argument #{position} to '{name}' ({reason})"))
    }

    fn expected(&self, position: usize, kind: &str) -> Error {
        let found = self.values.get(position - 1).map_or("no value", type_name);
        self.bad(position, format_args!("{kind} expected, got {found}"))
    }

    /// Returns a string, or a number as a string.
    pub(super) fn try_string(&self, position: usize) -> Result<Option<BorrowedBytes>> {
        let value = self.get(position);
        let Some(value) = number::of(value) else {
            return Ok(value.as_string().map(|text| text.as_bytes()));
        };
        self.run.charge(FORMAT_WORK)?;
        let text = number::format(value, number::DIGITS);
        Ok(Some(self.lua.create_string(text)?.as_bytes()))
    }

    pub(super) fn string(&self, position: usize) -> Result<BorrowedBytes> {
        self.try_string(position)?
            .ok_or_else(|| self.expected(position, "string"))
    }

    /// Returns a number, or a string as a number.
    pub(super) fn try_number(&self, position: usize) -> Result<Option<f64>> {
        let Value::String(text) = self.get(position) else {
            return Ok(number::of(self.get(position)));
        };
        let text = text.as_bytes();
        self.run.charge(text.len() as u64 / 2)?;
        Ok(number::parse(&text))
    }

    pub(super) fn number(&self, position: usize) -> Result<f64> {
        self.try_number(position)?
            .ok_or_else(|| self.expected(position, "number"))
    }

    pub(super) fn integer(&self, position: usize) -> Result<i64> {
        self.number(position).map(number::truncate)
    }

    pub(super) fn integer_or(&self, position: usize, default: i64) -> Result<i64> {
        match self.get(position) {
            Value::Nil => Ok(default),
            _ => self.integer(position),
        }
    }
}

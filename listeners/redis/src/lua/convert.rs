//! Conversions between replies and Lua values.

use bytes::Bytes;
use mlua::{Lua, LuaString, Result, Table, Value};

use super::number;
use super::run::{Run, VALUE_WORK};
use crate::reply::{Protocol, Reply};

/// The nesting of a script's reply. Replies are encoded and dropped recursively, on the smaller
/// stacks of async workers.
pub(super) const REPLY_DEPTH_MAX: usize = 128;

/// The work of looking for the fields that give a table a special meaning.
const TABLE_WORK: u64 = 100;

/// Returns the table `{tag = text}`.
pub(super) fn tagged_text(lua: &Lua, tag: &str, text: &[u8]) -> Result<Value> {
    tagged(lua, tag, Value::String(lua.create_string(text)?))
}

fn tagged(lua: &Lua, tag: &str, value: Value) -> Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(tag, value)?;
    Ok(Value::Table(table))
}

/// Returns a command's reply as a script that uses `protocol` sees it.
pub(super) fn to_lua(lua: &Lua, reply: &Reply, protocol: Protocol) -> Result<Value> {
    let resp3 = protocol == Protocol::Resp3;
    let string = |text: &[u8]| lua.create_string(text).map(Value::String);
    let convert = |reply| to_lua(lua, reply, protocol);
    let list = |items: &mut dyn Iterator<Item = &Reply>| {
        let list = lua.create_table_with_capacity(items.size_hint().0, 0)?;
        for (index, item) in items.enumerate() {
            list.raw_seti(index + 1, to_lua(lua, item, protocol)?)?;
        }
        Ok(Value::Table(list))
    };
    let nested = |pairs: &[(Reply, Reply)]| {
        let outer = lua.create_table_with_capacity(pairs.len(), 0)?;
        for (first, second) in pairs {
            let pair = [
                to_lua(lua, first, protocol)?,
                to_lua(lua, second, protocol)?,
            ];
            outer.raw_push(lua.create_sequence_from(pair)?)?;
        }
        Ok(Value::Table(outer))
    };
    match reply {
        Reply::Blocked(blocked) => convert(&blocked.otherwise),
        Reply::Status(text) => tagged_text(lua, "ok", text),
        Reply::Error(text, _) => tagged_text(lua, "err", text),
        // Scripts are written for Lua 5.1, in which every number is a float.
        Reply::Integer(value) => Ok(Value::Number(*value as f64)),
        Reply::Null | Reply::NullArray if resp3 => Ok(Value::Nil),
        // As in Redis, a null becomes `false`, because `nil` would end a list.
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Map(pairs) | Reply::Keyed(pairs) if resp3 => {
            let map = lua.create_table()?;
            for (key, value) in pairs {
                map.raw_set(convert(key)?, convert(value)?)?;
            }
            tagged(lua, "map", Value::Table(map))
        }
        Reply::Keyed(pairs) => nested(pairs),
        Reply::Pairs(pairs) if resp3 => nested(pairs),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            list(&mut pairs.iter().flat_map(|(key, value)| [key, value]))
        }
        Reply::Set(items) if resp3 => {
            let set = lua.create_table()?;
            for item in items {
                set.raw_set(convert(item)?, true)?;
            }
            tagged(lua, "set", Value::Table(set))
        }
        Reply::Array(items) | Reply::Set(items) => list(&mut items.iter()),
        Reply::Double(value) if resp3 => tagged(lua, "double", Value::Number(*value)),
        Reply::Double(value) => string(number::format_double(*value).as_bytes()),
        Reply::Boolean(value) if resp3 => Ok(Value::Boolean(*value)),
        Reply::Boolean(value) => Ok(Value::Number(u8::from(*value).into())),
        Reply::BigNumber(digits) if resp3 => tagged_text(lua, "big_number", digits),
        Reply::Verbatim { format, text } if resp3 => {
            let fields = [("format", string(format)?), ("string", string(text)?)];
            let verbatim = lua.create_table_from(fields)?;
            tagged(lua, "verbatim_string", Value::Table(verbatim))
        }
        Reply::Bulk(text) | Reply::BigNumber(text) | Reply::Verbatim { text, .. } => string(text),
    }
}

/// Returns the reply for a script's result. No metamethod runs.
pub(super) fn to_reply(run: &Run, value: &Value) -> Result<Reply> {
    let mut builder = Builder {
        run,
        protocol: run.settings.borrow().protocol,
        weight: 0,
    };
    builder.value(value, 0)
}

struct Builder<'a> {
    run: &'a Run,
    protocol: Protocol,
    /// The [`Reply::weight`] so far. Tables that are shared make a reply larger than the heap.
    weight: usize,
}

impl Builder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.run.charge(VALUE_WORK)?;
        self.grow(size_of::<Reply>())?;
        Ok(match value {
            Value::String(text) => Reply::Bulk(self.bytes(text)?),
            Value::Boolean(value) if self.protocol == Protocol::Resp3 => Reply::Boolean(*value),
            Value::Boolean(true) => Reply::Integer(1),
            // A table may contain itself.
            Value::Table(_) if depth >= REPLY_DEPTH_MAX => {
                let text = "ERR reached lua stack limit";
                self.grow(text.len())?;
                Reply::error(text)
            }
            Value::Table(table) => self.table(table, depth + 1)?,
            other => number::of(other)
                .map_or(Reply::Null, |value| Reply::Integer(number::truncate(value))),
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        self.run.charge(TABLE_WORK)?;
        if let Some(reply) = self.tagged(table, depth)? {
            return Ok(reply);
        }
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(items)),
                item => items.push(self.value(&item, depth)?),
            }
        }
    }

    fn tagged(&mut self, table: &Table, depth: usize) -> Result<Option<Reply>> {
        if let Value::String(text) = table.raw_get("err")? {
            return Ok(Some(Reply::raw_error(self.bytes(&text)?)));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return Ok(Some(Reply::Status(self.bytes(&text)?)));
        }
        if let Some(value) = number::of(&table.raw_get("double")?) {
            return Ok(Some(Reply::Double(value)));
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            let digits = self.bytes(&digits)?;
            // This type has no length on the wire, so a line break would let a script forge further
            // replies.
            let on_one_line = |byte: &u8| if b"\r\n".contains(byte) { b' ' } else { *byte };
            let digits = digits.iter().map(on_one_line).collect();
            return Ok(Some(Reply::BigNumber(digits)));
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Value::String(name) = verbatim.raw_get("format")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            let name = name.as_bytes();
            let format = std::array::from_fn(|at| name.get(at).copied().unwrap_or(b' '));
            let text = self.bytes(&text)?;
            return Ok(Some(Reply::Verbatim { format, text }));
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let mut pairs = Vec::new();
            map.for_each(|key: Value, value: Value| {
                pairs.push((self.value(&key, depth)?, self.value(&value, depth)?));
                Ok(())
            })?;
            return Ok(Some(Reply::Map(pairs)));
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let mut items = Vec::new();
            set.for_each(|key: Value, _: Value| {
                items.push(self.value(&key, depth)?);
                Ok(())
            })?;
            return Ok(Some(Reply::Set(items)));
        }
        Ok(None)
    }

    fn bytes(&mut self, text: &LuaString) -> Result<Bytes> {
        let text = text.as_bytes();
        self.grow(text.len())?;
        self.run.charge_bytes(text.len())?;
        // The most common reply needs no memory that another thread must free.
        if *text == *b"OK" {
            return Ok(Bytes::from_static(b"OK"));
        }
        Ok(Bytes::copy_from_slice(&text))
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.weight += bytes;
        self.run.check_size(self.weight)
    }
}

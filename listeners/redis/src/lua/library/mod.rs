//! The globals of a script.
//!
//! Scripts never get a function of Lua's own library that can run long. They get a wrapper in the
//! `.lua` files, which converts arguments as Lua 5.1 does and charges for the work, or a
//! replacement in Rust.

mod args;
mod base;
mod bit;
mod entries;
mod json;
mod msgpack;
mod pattern;
mod redis;
mod strings;
mod structs;

use std::rc::Rc;

use mlua::{Function, IntoLuaMulti, Lua, MultiValue, Result, Table, Value};

use self::args::Args;
pub(super) use self::json::Settings as JsonSettings;
use super::run::{BYTES_PER_UNIT, Run, VALUE_WORK};

/// The name of the library's Lua code in error messages, until the script's position replaces it.
pub(super) const NAME: &str = "catena_library";

/// The values that one call may return, as in Lua 5.1.
const RESULTS_MAX: usize = 8_000;

/// The library's Lua code, in the order in which it runs.
const CHUNKS: [&str; 7] = [
    include_str!("values.lua"),
    include_str!("metatables.lua"),
    include_str!("base.lua"),
    include_str!("string.lua"),
    include_str!("table.lua"),
    include_str!("math.lua"),
    include_str!("sandbox.lua"),
];

/// A library function in Rust.
type Native = fn(&Args<'_>) -> Result<MultiValue>;

/// Builds the library, and returns the functions `execute` and `clear` of `sandbox.lua`.
pub(super) fn install(lua: &Lua, run: &Rc<Run>) -> Result<(Function, Function)> {
    let library = |functions: &[(&'static str, Native)]| {
        let table = lua.create_table()?;
        for &(name, function) in functions {
            table.raw_set(name, wrap(lua, run, name, function)?)?;
        }
        Result::Ok(table)
    };
    let (redis, cjson) = (library(redis::FUNCTIONS)?, library(json::FUNCTIONS)?);
    redis::add_constants(&redis)?;
    cjson.raw_set("null", Value::NULL)?;
    let globals = lua.create_table_from([
        ("bit", library(bit::FUNCTIONS)?),
        ("cjson", cjson),
        ("cmsgpack", library(msgpack::FUNCTIONS)?),
        ("redis", redis),
        ("string", library(strings::FUNCTIONS)?),
        ("struct", library(structs::FUNCTIONS)?),
    ])?;
    // The chunks share their helpers through this table, which scripts never see.
    let internal: Table = library(base::FUNCTIONS)?;
    base::add_unwinding(lua, run, &internal)?;
    internal.raw_set("BYTES_PER_UNIT", BYTES_PER_UNIT)?;
    internal.raw_set("RESULTS_MAX", RESULTS_MAX)?;
    for chunk in CHUNKS {
        let chunk = lua.load(chunk).set_name(format!("={NAME}"));
        chunk.call::<()>((&internal, &globals))?;
    }
    Ok((internal.raw_get("execute")?, internal.raw_get("clear")?))
}

fn wrap(lua: &Lua, run: &Rc<Run>, name: &'static str, function: Native) -> Result<Function> {
    let run = Rc::clone(run);
    lua.create_function(move |lua, values: MultiValue| {
        run.charge(VALUE_WORK + values.len() as u64 * VALUE_WORK / 4)?;
        function(&Args {
            lua,
            run: &run,
            name,
            values,
        })
    })
}

/// Returns the name that Lua's `type` gives to the value.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

impl Args<'_> {
    fn give(&self, results: impl IntoLuaMulti) -> Result<MultiValue> {
        results.into_lua_multi(self.lua)
    }

    fn give_string(&self, text: &[u8]) -> Result<MultiValue> {
        self.give(self.new_string(text)?)
    }

    fn new_string(&self, text: &[u8]) -> Result<Value> {
        self.run.charge_bytes(text.len())?;
        self.lua.create_string(text).map(Value::String)
    }
}

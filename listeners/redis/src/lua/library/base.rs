//! The functions in Rust on which the library's Lua code builds.

use std::rc::Rc;

use mlua::{Error, Lua, MultiValue, Result, Table, Value};
use ring::rand::SystemRandom;

use super::{Args, Native};
use crate::lua::run::Run;
use crate::lua::{Aborted, errors, source};

pub(super) const FUNCTIONS: &[(&str, Native)] = &[
    ("charge", charge),
    ("compile", compile),
    ("out_of_memory", |args| Err(args.run.abort(Aborted::Memory))),
    ("parse", |args| args.give(args.try_number(1)?)),
    ("random", random),
    ("randomseed", randomseed),
    ("try_call", super::redis::try_call),
];

/// Adds the functions that unwind an aborted run. Unlike the others, they are not charged, and so
/// cannot fail: an error from Rust takes time in proportion to the depth of the stack.
pub(super) fn add_unwinding(lua: &Lua, run: &Rc<Run>, internal: &Table) -> Result<()> {
    let shared = Rc::clone(run);
    let overflow = lua.create_string("C stack overflow")?;
    let describe = move |lua: &Lua, error| Ok(errors::describe(lua, &shared, error, &overflow));
    internal.raw_set("describe", lua.create_function(describe)?)?;
    let shared = Rc::clone(run);
    let is_aborted = move |_: &Lua, ()| Ok(shared.is_aborted());
    internal.raw_set("is_aborted", lua.create_function(is_aborted)?)
}

/// The work of compiling an empty chunk, and of each byte more.
const COMPILE_WORK: u64 = 2_000;
const COMPILE_BYTE_WORK: u64 = 100;

fn charge(args: &Args<'_>) -> Result<MultiValue> {
    // The cast saturates, and makes a negative amount zero.
    args.run.charge(args.number(1)? as u64)?;
    Ok(MultiValue::new())
}

/// Returns the compiled text, or nil and a message.
fn compile(args: &Args<'_>) -> Result<MultiValue> {
    let text = args.string(1)?;
    let bytes = text.len().min(source::SOURCE_BYTES_MAX) as u64;
    args.run.charge(COMPILE_WORK + COMPILE_BYTE_WORK * bytes)?;
    match source::compile(args.lua, &text) {
        Ok(function) => args.give(function),
        Err(error @ Error::MemoryError(_)) => Err(error),
        Err(error) => args.give((Value::Nil, errors::message(&error))),
    }
}

/// Draws from POSIX's `lrand48`, so that a seed gives the same numbers as in Redis.
fn random(args: &Args<'_>) -> Result<MultiValue> {
    const RANGE: u64 = i32::MAX as u64;
    let seeded = args.run.settings.borrow().random;
    let state = seeded.map_or_else(fresh_seed, Ok)?;
    let state = state.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & ((1 << 48) - 1);
    args.run.settings.borrow_mut().random = Some(state);
    let fraction = ((state >> 17) % RANGE) as f64 / RANGE as f64;
    let (low, high) = match args.count() {
        0 => return args.give(fraction),
        1 => (1.0, args.integer(1)? as f64),
        2 => (args.integer(1)? as f64, args.integer(2)? as f64),
        _ => return Err(Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(args.bad(args.count(), "interval is empty"));
    }
    args.give((fraction * (high - low + 1.0)).floor() + low)
}

fn fresh_seed() -> Result<u64> {
    let bytes = ring::rand::generate(&SystemRandom::new())
        .map_err(|_| Error::runtime("the system has no source of random numbers"))?;
    Ok(u64::from_le_bytes(bytes.expose()))
}

fn randomseed(args: &Args<'_>) -> Result<MultiValue> {
    let seed = u64::from(args.integer(1)? as u32);
    args.run.settings.borrow_mut().random = Some(seed << 16 | 0x330E);
    Ok(MultiValue::new())
}

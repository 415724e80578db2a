//! The `bit` library: operations on signed 32-bit integers, with the interface of Lua BitOp.

use mlua::{MultiValue, Result};

use super::{Args, Native};

pub(super) const FUNCTIONS: &[(&str, Native)] = &[
    ("tobit", |args| give(args, bits(args, 1)?)),
    ("bnot", |args| give(args, !bits(args, 1)?)),
    ("bswap", |args| give(args, bits(args, 1)?.swap_bytes())),
    ("band", |args| fold(args, |a, b| a & b)),
    ("bor", |args| fold(args, |a, b| a | b)),
    ("bxor", |args| fold(args, |a, b| a ^ b)),
    ("lshift", |args| shift(args, |a, by| a << by)),
    ("rshift", |args| shift(args, |a, by| a >> by)),
    ("arshift", |args| {
        shift(args, |a, by| (a as i32 >> by) as u32)
    }),
    ("rol", |args| shift(args, u32::rotate_left)),
    ("ror", |args| shift(args, u32::rotate_right)),
    ("tohex", tohex),
];

/// Returns the argument, rounded, modulo 2^32.
fn bits(args: &Args<'_>, position: usize) -> Result<u32> {
    Ok(args.number(position)?.round_ties_even() as i64 as u32)
}

fn give(args: &Args<'_>, bits: u32) -> Result<MultiValue> {
    args.give(f64::from(bits as i32))
}

fn fold(args: &Args<'_>, operation: fn(u32, u32) -> u32) -> Result<MultiValue> {
    let mut result = bits(args, 1)?;
    for position in 2..=args.count() {
        result = operation(result, bits(args, position)?);
    }
    give(args, result)
}

fn shift(args: &Args<'_>, operation: fn(u32, u32) -> u32) -> Result<MultiValue> {
    give(args, operation(bits(args, 1)?, bits(args, 2)? % 32))
}

/// Returns the last digits in hexadecimal. A negative count selects capitals.
fn tohex(args: &Args<'_>) -> Result<MultiValue> {
    let (value, count) = (bits(args, 1)?, args.integer_or(2, 8)?);
    let digits = if count < 0 {
        format!("{value:08X}")
    } else {
        format!("{value:08x}")
    };
    args.give(&digits[8 - count.unsigned_abs().min(8) as usize..])
}

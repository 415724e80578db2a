//! The `cjson` library, with the interface and the messages of Lua CJSON 2.1.
//!
//! serde_json does not fit: strings here are bytes in any encoding, and every step is charged.

mod decode;
mod encode;

use mlua::{MultiValue, Result, Value};

use super::{Args, Native};

pub(super) const FUNCTIONS: &[(&str, Native)] = &[
    ("decode", decode::decode),
    ("encode", encode::encode),
    ("decode_invalid_numbers", |args| {
        configure(args, |options| {
            args.give(switch(args, &mut options.decode_invalid)?)
        })
    }),
    ("decode_max_depth", |args| {
        configure(args, |options| {
            args.give(depth(args, &mut options.decode_depth)?)
        })
    }),
    ("encode_invalid_numbers", encode_invalid_numbers),
    ("encode_keep_buffer", |args| {
        configure(args, |options| {
            args.give(switch(args, &mut options.keep_buffer)?)
        })
    }),
    ("encode_max_depth", |args| {
        configure(args, |options| {
            args.give(depth(args, &mut options.encode_depth)?)
        })
    }),
    ("encode_number_precision", |args| {
        configure(args, |options| {
            args.give(count(args, 1, 1, 14, &mut options.digits)?)
        })
    }),
    ("encode_sparse_array", |args| {
        configure(args, |options| {
            args.give((
                switch(args, &mut options.sparse_as_object)?,
                count(args, 2, 0, COUNT_MAX, &mut options.sparse_ratio)?,
                count(args, 3, 0, COUNT_MAX, &mut options.sparse_safe)?,
            ))
        })
    }),
];

/// The nesting of a document, whatever a script configures: both directions recurse.
const DEPTH_MAX: usize = 1_000;

const COUNT_MAX: i64 = i32::MAX as i64;

/// The options, which last for one run.
#[derive(Clone, Copy)]
pub(in crate::lua) struct Settings {
    decode_depth: usize,
    encode_depth: usize,
    /// Whether NaN, infinity and hexadecimal numbers are read.
    decode_invalid: bool,
    /// Whether NaN and infinity are written, and whether as `null`.
    encode_invalid: bool,
    invalid_as_null: bool,
    /// Without effect, apart from being returned.
    keep_buffer: bool,
    digits: usize,
    /// An array is too sparse if it is longer than `sparse_safe`, and more than `sparse_ratio`
    /// times as long as its count of items. That is an error, unless `sparse_as_object` is set.
    sparse_as_object: bool,
    sparse_ratio: usize,
    sparse_safe: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            decode_depth: DEPTH_MAX,
            encode_depth: DEPTH_MAX,
            decode_invalid: true,
            encode_invalid: false,
            invalid_as_null: false,
            keep_buffer: true,
            digits: 14,
            sparse_as_object: false,
            sparse_ratio: 2,
            sparse_safe: 10,
        }
    }
}

fn configure(
    args: &Args<'_>,
    change: impl FnOnce(&mut Settings) -> Result<MultiValue>,
) -> Result<MultiValue> {
    let mut settings = args.run.settings.borrow().json;
    let results = change(&mut settings)?;
    args.run.settings.borrow_mut().json = settings;
    Ok(results)
}

fn encode_invalid_numbers(args: &Args<'_>) -> Result<MultiValue> {
    configure(args, |options| {
        if !args.get(1).is_nil() {
            options.invalid_as_null = args.get(1).as_string().is_some_and(|word| *word == "null");
        }
        if options.invalid_as_null {
            options.encode_invalid = true;
            return args.give("null");
        }
        args.give(switch(args, &mut options.encode_invalid)?)
    })
}

/// Sets an option to the first argument, if there is one, and returns the option.
fn switch(args: &Args<'_>, option: &mut bool) -> Result<bool> {
    match args.get(1) {
        Value::Nil => {}
        Value::Boolean(value) => *option = *value,
        Value::String(word) if *word == "on" || *word == "off" => *option = *word == "on",
        _ => return Err(args.bad(1, "invalid option")),
    }
    Ok(*option)
}

fn count(args: &Args<'_>, position: usize, min: i64, max: i64, option: &mut usize) -> Result<f64> {
    let value = args.integer_or(position, *option as i64)?;
    if !(min..=max).contains(&value) {
        let reason = format!("expected integer between {min} and {max}");
        return Err(args.bad(position, reason));
    }
    *option = value as usize;
    Ok(value as f64)
}

fn depth(args: &Args<'_>, option: &mut usize) -> Result<f64> {
    count(args, 1, 1, COUNT_MAX, option)?;
    *option = DEPTH_MAX.min(*option);
    Ok(*option as f64)
}

fn check_one_argument(args: &Args<'_>) -> Result<()> {
    match args.count() {
        1 => Ok(()),
        _ => Err(args.bad(1, "expected 1 argument")),
    }
}

//! Compilation of a script that was written for Lua 5.1.

mod rewrite;
mod tokens;

use mlua::chunk::ChunkMode;
use mlua::{Error, Function, Lua, Result};

use self::tokens::{Kind, Token};

/// The script's name in error messages.
pub(super) const NAME: &str = "user_script";

/// The size of a script. Compilation cannot be interrupted, so its input is bounded instead.
pub(super) const SOURCE_BYTES_MAX: usize = 256 << 10;

/// The tokens on which Lua's compiler can spend quadratic time: jumps, which it keeps in linked
/// lists, and long numerals, which can collide in its table of constants.
pub(super) const SLOW_TOKENS_MAX: usize = 5_000;

/// Splits off the shebang line, if there is one, and returns whether it has the flag `no-writes`.
/// The body starts with that line's break, so its line numbers are those of the script.
pub(super) fn split_shebang(source: &[u8]) -> std::result::Result<(bool, &[u8]), String> {
    if !source.starts_with(b"#!") {
        return Ok((false, source));
    }
    let searched = &source[..source.len().min(SOURCE_BYTES_MAX)];
    let end = memchr::memchr(b'\n', searched).ok_or("ERR Invalid script shebang")?;
    let line = String::from_utf8_lossy(&source[..end]);
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }
    let mut no_writes = false;
    for option in words {
        let Some(flags) = option.strip_prefix("flags=") else {
            return Err(format!("ERR Unknown lua shebang option: {option}"));
        };
        for flag in flags.split(',').filter(|_| !flags.is_empty()) {
            match flag {
                "no-writes" => no_writes = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok((no_writes, &source[end..]))
}

/// Compiles text, never bytecode. The function's parameters are the environment and the three
/// operators of [`rewrite`], followed by the script's `...`. It has no upvalues, so it keeps
/// nothing between calls.
pub(super) fn compile(lua: &Lua, source: &[u8]) -> Result<Function> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(Error::runtime(format!(
            "the script is longer than {SOURCE_BYTES_MAX} bytes: pass data in ARGV"
        )));
    }
    let tokens = tokens::split(source);
    if tokens.iter().filter(|token| is_slow(token)).count() > SLOW_TOKENS_MAX {
        return Err(Error::runtime(format!(
            "the script has more than {SLOW_TOKENS_MAX} branches and long numbers: split it"
        )));
    }
    let load = |text: Vec<u8>| {
        let chunk = lua.load(text).set_name(format!("@{NAME}"));
        chunk.set_mode(ChunkMode::Text).into_function()
    };
    // Syntax errors must quote the script's own text, and the rewrite relies on valid syntax.
    load(rewrite::escapes_only(&tokens))?;
    load(rewrite::as_function(&tokens)?)?.call(())
}

fn is_slow(token: &Token<'_>) -> bool {
    match token.kind {
        Kind::Number => token.text.len() > 9,
        _ => matches!(
            token.text,
            b"and" | b"or" | b"elseif" | b"break" | b"goto" | b"::"
        ),
    }
}

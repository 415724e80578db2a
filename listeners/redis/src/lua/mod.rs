//! The Lua interpreter for `EVAL`: Lua 5.4, made to behave like the Lua 5.1 of Redis 7.0.
//!
//! The interpreter is synchronous and is shared by different users, so a run must leave nothing
//! behind, and must end within its [`Limits`]. Three parts cooperate:
//! - [`source`] rewrites a script, so that its numbers are floats and the operators that take time
//!   in proportion to a string's length are counted;
//! - [`library`] is all that a script can reach: read-only, and charged for its work;
//! - [`run`] counts that work, and is the only way to the [`Host`].

mod convert;
mod errors;
mod library;
pub(crate) mod number;
mod run;
mod source;
mod state;
#[cfg(test)]
mod tests;

use std::fmt::Write;

use bytes::Bytes;

use self::state::State;
use crate::reply::Reply;

/// A script's text and name.
#[derive(Clone, Debug)]
pub(crate) struct Script {
    /// The SHA-1 of `source`, in lower-case hexadecimal.
    pub(crate) sha: String,
    pub(crate) source: Bytes,
}

impl Script {
    pub(crate) fn new(source: Bytes) -> Self {
        Self {
            sha: sha1_hex(&source),
            source,
        }
    }
}

/// The server, as a running script sees it.
pub(crate) trait Host {
    /// Runs the command of a `redis.call` or `redis.pcall`. `args` is not empty.
    fn call(&mut self, args: Vec<Bytes>) -> Reply;

    /// Returns true to end the script with [`Aborted::ByHost`], which `pcall` cannot catch. Polled
    /// after each command and while the script computes.
    fn should_stop(&mut self) -> bool;

    /// Called before the script starts, if its shebang has the flag `no-writes`.
    fn forbid_writes(&mut self);
}

/// The reason why a script was ended from outside. Its writes must be discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Aborted {
    ByHost,
    Instructions,
    Memory,
}

/// The bounds on one run of a script.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// The bound on the Lua heap. It also applies, separately, to the reply, to the arguments of
    /// one command, and to a string that a library function builds.
    memory_bytes: usize,
    /// The bound on Lua instructions, plus their equivalent in library functions.
    work: u64,
}

impl Limits {
    const DEFAULT: Self = Self {
        // Room for several copies of the largest value.
        memory_bytes: 64 << 20,
        // About one second in a release build.
        work: 100_000_000,
    };
}

/// An interpreter with its cache of compiled scripts. It needs a thread with 8 MiB of stack.
pub(crate) struct Interpreter {
    limits: Limits,
    /// Created on first use, and again after a run that exceeded a limit or left much memory behind.
    state: Option<State>,
}

impl Interpreter {
    pub(crate) fn new() -> Self {
        Self {
            limits: Limits::DEFAULT,
            state: None,
        }
    }

    /// Checks that the script compiles, and caches the result.
    pub(crate) fn compile(&mut self, script: &Script) -> Result<(), Reply> {
        let mut state = self.take_state()?;
        let compiled = state.compile(script).map(drop);
        self.state = state.recycle();
        compiled
    }

    /// Runs the script. An error of the script, also in its syntax, is a [`Reply::Error`].
    pub(crate) fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        argv: &[Bytes],
        host: &mut dyn Host,
    ) -> Result<Reply, Aborted> {
        let mut state = match self.take_state() {
            Ok(state) => state,
            Err(error) => return Ok(error),
        };
        let result = match state.compile(script) {
            Ok(compiled) => state.run(&compiled, &script.sha, keys, argv, host),
            Err(error) => Ok(error),
        };
        self.state = match result {
            Ok(_) => state.recycle(),
            // Hosts stop runs routinely, to retry them, so this must not cost the cache.
            Err(Aborted::ByHost) => state.recover(),
            Err(Aborted::Instructions | Aborted::Memory) => None,
        };
        result
    }

    fn take_state(&mut self) -> Result<State, Reply> {
        let state = self.state.take();
        state
            .map_or_else(|| State::new(self.limits), Ok)
            .map_err(|error| Reply::error(format!("ERR cannot start Lua: {error}")))
    }
}

pub(crate) fn sha1_hex(data: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, data);
    let mut hex = String::with_capacity(40);
    for byte in digest.as_ref() {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
    }
    hex
}

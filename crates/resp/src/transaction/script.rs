//! The connection between a running script and its transaction.

use bytes::Bytes;

use super::buffer::Buffer;
use super::unit::Eval;
use crate::commands::numbers::integer;
use crate::commands::{self, Call, Handler, Local, Range};
use crate::keyspace::Database;
use crate::lua::{Aborted, Host, Interpreter};
use crate::reply::Reply;

/// Polls for which a script continues after a guess. It thus reveals more of the rows that it
/// needs, and takes fewer runs.
const POLLS_AFTER_GUESS_MAX: u32 = 256;

/// The time that the scripts of a run have taken.
pub(crate) trait ScriptClock {
    /// Returns true if further units should wait for the next commit.
    fn is_turn_over(&mut self) -> bool;
    /// Returns true if the running script must be stopped.
    fn is_timed_out(&mut self) -> bool;
}

pub(crate) struct Scripting<'a> {
    pub(crate) interpreter: &'a mut Interpreter,
    pub(crate) clock: &'a mut dyn ScriptClock,
}

impl Scripting<'_> {
    pub(super) fn run(&mut self, eval: &Eval, buffer: &mut Buffer<'_>) -> Result<Reply, Aborted> {
        let mut host = ScriptHost {
            buffer,
            clock: self.clock,
            database: eval.database,
            is_read_only: eval.is_read_only,
            polls_after_guess: 0,
        };
        (self.interpreter).run(&eval.script, &eval.keys, &eval.args, &mut host)
    }
}

struct ScriptHost<'a, 'rows> {
    buffer: &'a mut Buffer<'rows>,
    clock: &'a mut dyn ScriptClock,
    database: Database,
    is_read_only: bool,
    polls_after_guess: u32,
}

impl ScriptHost<'_, '_> {
    fn try_call(&mut self, args: Vec<Bytes>) -> Result<Reply, Reply> {
        let Some(spec) = commands::find(&args[0]) else {
            let unknown = || Reply::error("ERR Unknown Redis command called from script");
            return Err(commands::unsupported(&args[0]).unwrap_or_else(unknown));
        };
        if !spec.accepts(args.len()) {
            let why = "ERR Wrong number of args calling Redis command from script";
            return Err(Reply::error(why));
        }
        match spec.handler {
            Handler::Data(..) if self.is_read_only && spec.is_write() => Err(Reply::error(
                "ERR Write commands are not allowed from read-only scripts.",
            )),
            Handler::Data(..) => Ok(Call::new(spec, args, self.database)?.run(self.buffer)),
            Handler::Local(Local::Select) => {
                self.database = Database::new(integer(&args[1])?)?;
                Ok(Reply::OK)
            }
            Handler::Range(Range::Keys) => {
                let keys = self.buffer.keys((self.database, args[1].clone()));
                Ok(Reply::Array(keys.into_iter().map(Reply::Bulk).collect()))
            }
            Handler::Range(_) => Err(commands::not_atomic(spec)),
            _ => Err(Reply::error(
                "ERR This Redis command is not allowed from script",
            )),
        }
    }
}

impl Host for ScriptHost<'_, '_> {
    fn call(&mut self, args: Vec<Bytes>) -> Reply {
        self.try_call(args).unwrap_or_else(|error| error)
    }

    fn should_stop(&mut self) -> bool {
        self.polls_after_guess += u32::from(!self.buffer.needs.is_empty());
        self.polls_after_guess > POLLS_AFTER_GUESS_MAX
            || self.buffer.is_too_large()
            || self.clock.is_timed_out()
    }

    fn forbid_writes(&mut self) {
        self.is_read_only = true;
    }
}

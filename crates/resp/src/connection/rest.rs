//! The input that a connection has left unexecuted, and in which its records must still be found.
//!
//! Its other commands are skipped, except for those that decide what a record means.

use bytes::{Bytes, BytesMut};

use super::multi::Multi;
use crate::commands::numbers::integer;
use crate::commands::{Control, Handler, Local, resolve};
use crate::keyspace::Database;
use crate::request::{Limits, Parser};
use crate::transaction::{Unit, is_requeue};

/// The number of pipelined commands among which records are kept. Sidekiq sends at most one for each of
/// its threads.
const COMMANDS_MAX: usize = 256;

/// The input goes on, but is too long, is malformed, or has a command that could change the meaning of
/// later ones.
pub(super) struct Unreadable;

#[derive(Default)]
pub(super) struct Rest {
    interrupted: Option<Vec<Bytes>>,
    parser: Parser,
    multi: Multi,
    database: Database,
    commands: usize,
}

impl Rest {
    /// Takes a connection's state. Its `interrupted` command is parsed, and has had no effect.
    pub(super) const fn new(
        interrupted: Option<Vec<Bytes>>,
        parser: Parser,
        multi: Multi,
        database: Database,
    ) -> Self {
        Self {
            interrupted,
            parser,
            multi,
            database,
            commands: 0,
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.parser.held_bytes() + self.multi.bytes()
    }

    /// Returns true within a command or a block.
    pub(super) const fn is_incomplete(&self) -> bool {
        self.parser.is_within_command() || self.multi.is_open()
    }

    /// Returns the next data command, part or block, or `None` if it needs more input.
    pub(super) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Unit>, Unreadable> {
        loop {
            let is_divisible = |args: &[Bytes]| is_requeue(args) && !self.multi.is_open();
            let next = match self.interrupted.take() {
                None => (self.parser).next_part(input, &Limits::AUTHENTICATED, is_divisible),
                args => Ok(args),
            };
            let args = match next {
                Ok(Some(args)) if self.commands < COMMANDS_MAX => args,
                Ok(Some(_)) | Err(_) => return Err(Unreadable),
                Ok(None) => return Ok(None),
            };
            self.commands += usize::from(!self.parser.is_within_command());
            if let Some(unit) = self.accept(args)? {
                return Ok(Some(unit));
            }
        }
    }

    fn accept(&mut self, args: Vec<Bytes>) -> Result<Option<Unit>, Unreadable> {
        let spec = resolve(&args).map_err(|_| Unreadable)?;
        match (spec.handler, self.multi.is_open()) {
            (Handler::Control(Control::Multi), false) => self.multi.open(),
            (Handler::Control(Control::Exec), true) => {
                let multi = std::mem::take(&mut self.multi);
                let selects = multi
                    .commands()
                    .iter()
                    .any(|(spec, _)| spec.name == "select");
                if selects || multi.is_conditional() {
                    return Err(Unreadable);
                }
                return Ok(multi.preview(spec, &args, self.database));
            }
            (Handler::Local(Local::Select), false) => {
                let database = integer(&args[1]).and_then(Database::new);
                self.database = database.map_err(|_| Unreadable)?;
            }
            (Handler::Control(_), _)
            | (Handler::Local(Local::Auth | Local::Hello | Local::Subscribe(_)), false) => {
                return Err(Unreadable);
            }
            (_, true) => drop(self.multi.queue(spec, args)),
            (_, false) => return Ok(self.multi.preview(spec, &args, self.database)),
        }
        Ok(None)
    }
}

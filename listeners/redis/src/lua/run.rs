//! The context of the running script: its count of work, its way to the host, and its settings.
//!
//! Work is counted in units of one Lua instruction. Once a run is aborted, every charge fails, so
//! a script that catches the error cannot go on.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use mlua::{Error, Function, Lua, Result};

use super::library::JsonSettings;
use super::{Aborted, Host, Limits};
use crate::reply::{Protocol, Reply};

/// The instructions between two calls of the hook. Few, because some instructions take
/// milliseconds in a large heap: a garbage collection, or a copy of a long list of arguments.
pub(super) const HOOK_INSTRUCTIONS: u32 = 50;

/// The bytes that can be copied or compared in the time of one instruction.
pub(super) const BYTES_PER_UNIT: usize = 16;

/// The work of moving one value between Lua and Rust.
pub(super) const VALUE_WORK: u64 = 20;

/// The work between two polls of the host: about 0.1 ms.
const POLL_WORK: u64 = 10_000;

/// The heap that brings the next poll one unit closer at each hook, since the time of the slowest
/// instruction grows with the heap. From 2.5 MB on, each hook polls.
const POLL_HEAP_BYTES: usize = 256;

/// A poll is a Lua call, which fails on a full stack. A script that overflows its stack misses a
/// poll or two. One that stays at the brink could otherwise never be stopped.
const MISSED_POLLS_MAX: u32 = 8;

/// The state that lives for one run, and is then reset.
#[derive(Default)]
pub(super) struct Settings {
    /// The protocol in which the script sees replies.
    pub(super) protocol: Protocol,
    /// The state of `math.random`, seeded on first use.
    pub(super) random: Option<u64>,
    pub(super) json: JsonSettings,
    pub(super) log_lines: u32,
    /// The script's line at which the latest error was raised.
    pub(super) error_line: Option<usize>,
}

pub(super) struct Run {
    pub(super) limits: Limits,
    pub(super) settings: RefCell<Settings>,
    work: Cell<u64>,
    poll_at: Cell<u64>,
    missed_polls: Cell<u32>,
    aborted: Cell<Option<Aborted>>,
    /// A function that calls [`Run::serve`]. The host is only borrowed, and mlua lets nothing but
    /// a scoped function hold a borrow.
    bridge: RefCell<Option<Function>>,
    command: Cell<Option<Vec<Bytes>>>,
    reply: Cell<Option<Reply>>,
}

impl Run {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            settings: RefCell::default(),
            work: Cell::new(0),
            poll_at: Cell::new(POLL_WORK),
            missed_polls: Cell::new(0),
            aborted: Cell::new(None),
            bridge: RefCell::new(None),
            command: Cell::new(None),
            reply: Cell::new(None),
        }
    }

    pub(super) fn begin(&self, bridge: Function) {
        // The last script may have been another user's, and must not influence this one.
        self.settings.take();
        self.work.set(0);
        self.poll_at.set(POLL_WORK);
        self.missed_polls.set(0);
        self.bridge.replace(Some(bridge));
    }

    pub(super) fn end(&self) -> std::result::Result<(), Aborted> {
        self.bridge.take();
        self.aborted.take().map_or(Ok(()), Err)
    }

    /// Ends the run, and returns the error that unwinds it. The first reason counts.
    pub(super) fn abort(&self, reason: Aborted) -> Error {
        self.aborted.set(self.aborted.get().or(Some(reason)));
        Error::runtime("script aborted")
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.aborted.get().is_some()
    }

    /// Counts work. Call it before the work where the amount is known.
    pub(super) fn charge(&self, units: u64) -> Result<()> {
        let work = self.work.get().saturating_add(units);
        self.work.set(work);
        if work >= self.poll_at.get() && work <= self.limits.work {
            self.poll();
        }
        // `pcall` can catch this error, so every later charge must raise it again.
        if work > self.limits.work || self.is_aborted() {
            return Err(self.abort(Aborted::Instructions));
        }
        Ok(())
    }

    pub(super) fn charge_bytes(&self, bytes: usize) -> Result<()> {
        self.charge((bytes / BYTES_PER_UNIT) as u64)
    }

    /// Aborts the run if `bytes`, held outside the Lua heap, exceed the memory limit.
    pub(super) fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes > self.limits.memory_bytes {
            return Err(self.abort(Aborted::Memory));
        }
        Ok(())
    }

    /// Appends to a buffer outside the Lua heap, within the limits.
    pub(super) fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
        self.check_size(buffer.len() + bytes.len())?;
        self.charge(1 + (bytes.len() / BYTES_PER_UNIT) as u64)?;
        buffer.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn on_hook(&self, lua: &Lua) -> Result<()> {
        // Compilation runs a few instructions outside of any run.
        if self.bridge.borrow().is_none() {
            return Ok(());
        }
        let sooner = (lua.used_memory() / POLL_HEAP_BYTES) as u64;
        self.poll_at.set(self.poll_at.get().saturating_sub(sooner));
        self.charge(HOOK_INSTRUCTIONS.into())
    }

    /// Has the host run a command.
    pub(super) fn call(&self, args: Vec<Bytes>) -> Result<Reply> {
        self.command.set(Some(args));
        let crossed = self.cross();
        // A command that could not be delivered must not run at the next poll.
        self.command.take();
        let reply = self.reply.take();
        crossed?;
        // The host may have asked to stop, and the script must not continue with this reply.
        self.charge(0)?;
        reply.ok_or_else(|| Error::runtime("no script is running"))
    }

    /// Runs the waiting command, if there is one, and asks the host whether to go on.
    pub(super) fn serve(&self, host: &mut dyn Host) {
        if self.is_aborted() {
            return;
        }
        if let Some(args) = self.command.take() {
            self.reply.set(Some(host.call(args)));
        }
        if host.should_stop() {
            self.aborted.set(Some(Aborted::ByHost));
        }
        self.poll_at.set(self.work.get().saturating_add(POLL_WORK));
        self.missed_polls.set(0);
    }

    fn poll(&self) {
        if self.cross().is_err() {
            self.poll_at
                .set(self.work.get() + u64::from(HOOK_INSTRUCTIONS));
            self.missed_polls.set(self.missed_polls.get() + 1);
            if self.missed_polls.get() > MISSED_POLLS_MAX {
                self.abort(Aborted::Memory);
            }
        }
    }

    fn cross(&self) -> Result<()> {
        let bridge = self.bridge.borrow();
        bridge.as_ref().map_or(Ok(()), |bridge| bridge.call(()))
    }
}

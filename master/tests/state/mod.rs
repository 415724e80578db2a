//! Tests of the master's state machine: golden scenarios, the reconfiguration table, the stored
//! format, and properties over random commands.
#![allow(clippy::disallowed_methods, reason = "a test reads its files")]

mod access;
mod checker;
mod format;
mod keep_together;
mod merge;
mod properties;
mod quotas;
mod replays;
mod scenarios;
mod script;
mod size;
mod split;
mod standby;
mod stored_format;
mod table;

//! Every system call and kernel file that only Linux has. A port to another Unix changes this crate.
//!
//! - [`clock`]: the clock that leases depend on;
//! - [`family`]: the descendants of this process;
//! - [`file`](mod@file): direct I/O and preallocation;
//! - [`machine`]: memory limits, the boot id and the ephemeral ports;
//! - [`process`]: statistics, signals and thread priorities;
//! - [`service`]: notifications to systemd.
//!
//! A function that returns an `Option` reads `/proc` or `/sys`, and its callers work without the
//! value. This crate makes no decisions and does not log. `tests/architecture/platform.rs` keeps
//! such calls out of the other crates, except for the test harness.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: clocks, files and sockets are its subject"
)]

pub mod clock;
pub mod cpu_quota;
pub mod family;
pub mod file;
pub mod machine;
pub mod process;
pub mod service;
pub mod thread;

/// Returns the value of the line `name: value` in a kernel file.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut values = text.lines().filter_map(|line| line.strip_prefix(name));
    values
        .find_map(|rest| rest.strip_prefix(':'))
        .map(str::trim)
}

/// Returns the value of the line `name: N kB` in a kernel file, in bytes.
fn size_field(text: &str, name: &str) -> Option<u64> {
    let kib = field(text, name)?.strip_suffix("kB")?.trim();
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

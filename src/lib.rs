//! The `catena` command: client commands, the node and master servers, and local test tools.
//!
//! This library exists for the binary, its tests and its examples. It has no stable API;
//! applications use the `catena-client` crate.
//!
//! Each module may import only modules that are further down in this table.
//!
//! | Module | Purpose |
//! |---|---|
//! | `commands` | the command tree, and the data, admin, `cert` and `jepsen` commands |
//! | `dev`, `bench` | a local cluster of real processes; the benchmark command |
//! | `serve` | configuration, startup and shutdown of a node or master process |
//! | `cert_dir` | a directory with a CA and its certificates |
//! | `config` | the TOML file formats |
//! | `cli` | global flags, argument parsers, output formats and exit statuses |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: commands use the clock, files and the network"
)]

mod bench;
mod cert_dir;
mod cli;
mod commands;
mod config;
mod dev;
mod serve;

use std::process::ExitCode;

use catena_proto::access::Token;
use clap::{CommandFactory, Parser};

use cli::exit::{Exit, Failure};
use cli::output::{self, Format};
use commands::Cli;

/// Parses the process's arguments, runs the command, and returns its exit status.
pub fn main() -> ExitCode {
    if let Some(result) = commands::lock::guard::run_if_requested() {
        return finish(Format::Table, result);
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return report_usage(&error),
    };
    let format = cli.global.output;
    let _flush = FlushStderr;
    finish(format, commands::run(cli))
}

/// Prints a failure, and returns the exit status.
fn finish(format: Format, result: Result<ExitCode, Failure>) -> ExitCode {
    result.unwrap_or_else(|failure| {
        output::report(format, &failure);
        failure.exit_code()
    })
}

/// Returns the definition of the whole command line, from which the reference pages are generated.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Writes the queued log lines when `main` returns or panics.
struct FlushStderr;

impl Drop for FlushStderr {
    fn drop(&mut self) {
        catena_daemon::stderr::flush();
    }
}

/// Prints clap's result: help goes to stdout with status 0, a usage error to stderr with status 2.
fn report_usage(error: &clap::Error) -> ExitCode {
    let format = cli::requested_format(std::env::args_os());
    let text = error.render().to_string();
    // clap quotes an invalid argument, which may be a token in the wrong place.
    let has_token = Token::redact(&text) != text;
    if !error.use_stderr() || (format == Format::Table && !has_token) {
        // If the stream is closed, there is nowhere to report that.
        let _ = error.print();
        return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8));
    }
    let text = text.trim().trim_start_matches("error: ");
    let (why, help) = text.split_once("\n\n").unwrap_or((text, ""));
    let failure = Failure::usage("command line", why, help);
    output::report(format, &failure);
    failure.exit_code()
}

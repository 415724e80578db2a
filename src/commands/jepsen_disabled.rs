//! `catena jepsen` in a build without the `harness` feature: accepts any arguments and fails.

use std::ffi::OsString;
use std::process::ExitCode;

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena jepsen`, all ignored.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    ignored: Vec<OsString>,
}

/// Fails with a usage error that names the missing feature.
pub(crate) fn run(_: Args, _: &mut Output) -> Result<ExitCode, Failure> {
    Err(Failure::usage(
        "jepsen",
        "this binary was built without the `harness` feature",
        "rebuild with `cargo build --release --features harness`",
    ))
}

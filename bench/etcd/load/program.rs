//! The output and the exit status of a load program.

use std::io::Write;
use std::process::ExitCode;

use serde_json::Value;

use crate::Result;

/// Prints the result of a load as JSON.
pub(crate) fn report(result: &Value) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{result}")?)
}

/// Runs a load on one thread, and prints its error.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(load: impl Future<Output = Result<()>>) -> ExitCode {
    let Err(error) = load.await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{}: {error}", env!("CARGO_BIN_NAME"));
    ExitCode::FAILURE
}

//! Runs the system tools `ip`, `nft` and `tc`. A failure becomes an error that names the command.

use std::process::Stdio;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::TestbedError;

/// Runs a command with `input` as its stdin, and fails unless it exits successfully.
pub(super) async fn run(argv: &[&str], input: &str) -> Result<(), TestbedError> {
    let what = argv.join(" ");
    let failed = |why: std::io::Error| TestbedError::Tool {
        what: what.clone(),
        why: why.to_string(),
    };
    let (program, arguments) = argv.split_first().unwrap_or((&"", &[]));
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the tool exits without reading, its stderr below explains why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let output = child.wait_with_output().await.map_err(failed)?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let why = format!("{why} ({})", output.status);
    Err(TestbedError::Tool { what, why })
}

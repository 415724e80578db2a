//! Runs commands to completion and parses their output.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::Value;

/// The exit status and output of a command.
#[derive(Clone, Debug)]
pub(crate) struct Finished {
    pub(crate) status: i32,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl Finished {
    /// Returns stdout as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Parses stdout as JSON lines.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| parse(line)).collect()
    }

    /// Parses stdout as exactly one line of JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        let lines = self.lines();
        assert_eq!(lines.len(), 1, "one line was expected: {self:?}");
        lines[0].clone()
    }

    /// Parses the JSON error on stderr.
    #[track_caller]
    pub(crate) fn error(&self) -> Value {
        parse(self.stderr.trim())["error"].clone()
    }

    /// Asserts that the command exited with `status`.
    #[track_caller]
    pub(crate) fn ended(self, status: i32) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }
}

#[track_caller]
fn parse(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
}

/// Returns a command for the binary under test, without inherited `CATENA_*` variables or profiles.
pub(crate) fn catena() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_catena"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CATENA_") {
            command.env_remove(name);
        }
    }
    // The developer's default profile may name a real cluster.
    command.env("CATENA_PROFILES_FILE", "/dev/null");
    set_workers(&mut command);
    command
}

/// The tests whose servers have four workers. The others have the default, which on two cores is
/// one, so that no read runs beside the driver.
const WITH_FOUR_WORKERS: [&str; 6] = [
    "cluster::data::",
    "cluster::locks::",
    "cluster::merges::",
    "cluster::metrics::",
    "cluster::splits::",
    "cluster::transactions::",
];

/// Gives the servers that `command` starts the workers of the current test, which names its thread.
pub(super) fn set_workers(command: &mut Command) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    if WITH_FOUR_WORKERS.iter().any(|part| test.starts_with(part)) {
        command.env("CATENA_WORKERS", "4");
    }
}

/// Runs the binary under test to completion.
pub(crate) fn run(args: &[&str]) -> Finished {
    finish(catena().args(args), b"")
}

/// Runs a command to completion with `stdin` as its input.
pub(crate) fn finish(command: &mut Command, stdin: &[u8]) -> Finished {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary starts");
    let mut pipe = child.stdin.take().expect("stdin is piped");
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // A command may close its stdin without reading it.
            let _ = pipe.write_all(stdin);
        });
        let output = child.wait_with_output().expect("the process exits");
        Finished {
            status: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    })
}

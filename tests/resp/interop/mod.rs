//! Tests against software of other projects: Redis's clients, test suites and server.

mod clients;
mod differential;
mod expected;
mod export;
mod import;
mod import_collections;
mod job_loss;
mod sentinel;
mod suites;

use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use catena_testkit::poll_until;

use crate::harness::{Cluster, Finished};

/// The time after which a client or a unit of a suite counts as stuck. It allows for a machine
/// that is many times slower than an idle one.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(1800);

/// Returns the path of a file below this module's directory.
fn path(file: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("tests/resp/interop").join(file)
}

/// Returns the port of a node's listener, which is on 127.0.0.1.
fn port(cluster: &Cluster, node: u64) -> String {
    let addr = cluster.resp_addr(node).to_string();
    let port = addr.strip_prefix("127.0.0.1:");
    port.expect("a loopback address").to_owned()
}

/// Runs a program to completion. After [`PROGRAM_TIMEOUT`] it is killed, and its status is -1.
fn run(command: &mut Command, stdin: &[u8]) -> Finished {
    let [mut input, output, errors] = [(); 3].map(|()| tempfile::tempfile().expect("a file"));
    input.write_all(stdin).expect("the input is written");
    input.rewind().expect("a seek");
    let child = command
        .stdin(input)
        .stdout(output.try_clone().expect("a file"))
        .stderr(errors.try_clone().expect("a file"))
        .spawn();
    let mut child = child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
    let deadline = Instant::now() + PROGRAM_TIMEOUT;
    while !poll_until(|| !matches!(child.try_wait(), Ok(None)) || Instant::now() > deadline) {}
    let _ = child.kill();
    let status = child.wait().expect("the exit status is available");
    let [stdout, stderr] = [output, errors].map(|mut file| {
        let mut bytes = Vec::new();
        file.rewind().expect("a seek");
        file.read_to_end(&mut bytes).expect("the output is read");
        bytes
    });
    Finished {
        status: status.code().unwrap_or(-1),
        stdout,
        stderr: String::from_utf8_lossy(&stderr).into_owned(),
    }
}

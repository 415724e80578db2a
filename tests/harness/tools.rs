//! Locates the programs and test suites that `.ci/install-clients` installs.
//!
//! Each function returns `None` after [`skip`] if its tool is missing. The test must then return.

use std::path::{Path, PathBuf};
use std::process::Command;

use catena_testkit::require::skip;

/// Returns a command for the Python that has the packages of `.ci/python.txt`.
#[track_caller]
pub(crate) fn python() -> Option<Command> {
    let dir = installed("python-clients", "python")?;
    let mut python = Command::new(dir.join("bin/python"));
    // Caches compiled modules, which take seconds to compile, outside the source tree.
    python.env_remove("PYTHONDONTWRITEBYTECODE");
    python.env("PYTHONPYCACHEPREFIX", dir.join("pycache"));
    Some(python)
}

/// Returns the directory that has redis-py's `tests`.
#[track_caller]
pub(crate) fn redis_py_suite() -> Option<PathBuf> {
    Some(installed("python-clients", "python")?.join("redis-py"))
}

/// Returns a command for Node.js in which `require` finds the packages of `.ci/node`.
#[track_caller]
pub(crate) fn node() -> Option<Command> {
    let dir = installed("node-clients", "node")?;
    let mut node = Command::new("node");
    node.env("NODE_PATH", dir.join("node_modules"));
    Some(node)
}

/// Returns a command for Ruby in which `require` finds Sidekiq.
#[track_caller]
pub(crate) fn ruby() -> Option<Command> {
    let dir = installed("sidekiq", "sidekiq")?;
    let mut ruby = Command::new("ruby");
    // The target directory may come from another machine.
    if Command::new("ruby").arg("--version").output().is_err() {
        skip("sidekiq", "ruby is not in PATH: install Ruby");
        return None;
    }
    ruby.env("RUBYLIB", dir.join("lib"));
    Some(ruby)
}

/// Returns a command for `redis-server`, `redis-cli` or `redis-benchmark`.
#[track_caller]
pub(crate) fn redis(program: &str) -> Option<Command> {
    let dir = installed("redis", "redis")?;
    Some(Command::new(dir.join("usr/bin").join(program)))
}

/// Returns the directory that has Redis's `runtest` and `tests`.
#[track_caller]
pub(crate) fn redis_suite() -> Option<PathBuf> {
    let dir = installed("redis-suite", "redis-suite")?;
    // Without input, the shell exits at once.
    if Command::new("tclsh").output().is_err() {
        skip("redis-suite", "tclsh is not in PATH: install Tcl");
        return None;
    }
    Some(dir)
}

/// Returns the `grpcurl` that `.ci/run tools` installs, or the one in `PATH`.
#[track_caller]
pub(crate) fn grpcurl() -> Option<PathBuf> {
    let runs = |path: &PathBuf| Command::new(path).arg("-version").output().is_ok();
    let programs = [tools_dir().join("grpcurl/bin/grpcurl"), "grpcurl".into()];
    let found = programs.into_iter().find(runs);
    if found.is_none() {
        skip("grpcurl", "run .ci/run tools");
    }
    found
}

/// Returns a program of the requirement `etcd`, `kubernetes` or `coredns`: the installed one, or
/// the one in `PATH`.
#[track_caller]
pub(crate) fn program(requirement: &str, name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = tools_dir().join(requirement).join("bin");
    let dirs = std::iter::once(own).chain(std::env::split_paths(&path));
    let found = dirs.map(|dir| dir.join(name)).find(|file| file.is_file());
    if found.is_none() {
        let why = format!("{name} is missing: run .ci/install-clients {requirement}");
        skip(requirement, &why);
    }
    found
}

/// Returns the directory that has Patroni's packages in `python`, and PostgreSQL in `bin`.
#[track_caller]
pub(crate) fn patroni() -> Option<PathBuf> {
    installed("patroni", "patroni")
}

fn tools_dir() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent();
    target.expect("the target directory").join("ci-tools")
}

#[track_caller]
fn installed(requirement: &str, name: &str) -> Option<PathBuf> {
    let dir = tools_dir().join(name);
    if !dir.join("installed").exists() {
        skip(
            requirement,
            &format!("run .ci/install-clients {requirement}"),
        );
        return None;
    }
    Some(dir)
}

/// Returns the shell command that puts `redis-cli` on the `PATH`, for a line that a user would paste.
#[track_caller]
pub(crate) fn export_redis_path() -> Option<String> {
    let programs = installed("redis", "redis")?.join("usr/bin");
    Some(format!("export PATH=\"{}:$PATH\"", programs.display()))
}

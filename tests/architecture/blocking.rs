//! Nothing outside the data path may block a daemon: async code does not block, nothing writes to
//! stdout or stderr directly, and long-lived tasks are supervised.
//!
//! clippy's `disallowed-methods` cannot distinguish async code from a thread, so this check
//! follows calls by name, within each crate.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use crate::call_graph::{Call, Function, functions};
use crate::source::Source;
use crate::{assert_none, repository};

/// The node's runtime, which here includes the `runtime` of each of its features.
const NODE_RUNTIME: &str = "chainnode/src/runtime";

/// The code that runs in a daemon or in a user's runtime, by crate. The engine has its own check.
const CHECKED: &[&str] = &[
    NODE_RUNTIME,
    "client/src",
    "listeners/console/src",
    "crates/daemon/src",
    "listeners/etcd/src",
    "master/src",
    "listeners/redis/src",
    "crates/snapshots/src",
    "crates/security/src",
    "crates/transport/src",
];

/// Code outside [`CHECKED`] that must not print either.
const ALSO_SILENT: &[&str] = &["chainnode/src/engine", "crates/wal/src", "src/serve"];
/// The code that connects to other daemons by name.
const RESOLVERS: &[&str] = &["chainnode/src", "master/src"];

/// Path prefixes of blocking functions.
const BLOCKING_PATHS: &[&str] = &[
    "std::fs::",
    "rustix::fs::",
    "std::thread::sleep",
    "std::thread::park",
    "std::net::TcpStream::connect",
    "std::net::ToSocketAddrs::",
    "std::process::Command::",
    "std::io::stdin",
    "object_store::local::",
    "catena_wal::RealDisk::",
    "catena_platform::file::",
    "catena_platform::service::notify",
    "catena_daemon::atomic_file::",
    "catena_daemon::data_dir::",
    "catena_daemon::private_dir::",
    "catena_daemon::stderr::flush",
];
/// Methods that block, whatever their receiver.
const BLOCKING_METHODS: &str = "block_on blocking_lock blocking_recv blocking_send canonicalize \
    exists is_dir is_file read_dir recv_timeout sync_all sync_data to_socket_addrs \
    try_exists wait_while";
/// Methods of the standard library and of locks. A function of ours with such a name is followed
/// only when it is called on `self`.
const COMMON_METHODS: &str = "close flush get insert push read remove take write";

/// Async functions that may block, each with its reason.
const MAY_BLOCK: &[(&str, &str)] = &[
    // Startup runs on the main thread, before anything is served.
    ("chainnode/src/runtime/node/mod.rs", "boot"),
    ("chainnode/src/runtime/node/startup.rs", "first_config"),
    ("chainnode/src/runtime/node/startup.rs", "lock_data_dir"),
    ("master/src/runtime/mod.rs", "boot"),
    // These blocks run on a thread of `isolation`.
    ("crates/snapshots/src/address.rs", "remove_unfinished"),
    ("crates/snapshots/src/address.rs", "run"),
    // Fault injection in testing builds.
    ("chainnode/src/runtime/config/settings.rs", "watch"),
    ("crates/daemon/src/failpoints.rs", "routes"),
];

/// Files, or functions of files, whose tasks serve one request or connection.
const MAY_SPAWN: &[&str] = &[
    "chainnode/src/runtime/node/services.rs:serve_grpc",
    "chainnode/src/runtime/peer/light_clients.rs",
    "chainnode/src/runtime/peer/shared_requests.rs",
    "chainnode/src/runtime/server/bulk.rs",
    "chainnode/src/runtime/server/forward/pipes.rs",
    "chainnode/src/runtime/server/unary/scans.rs",
    "chainnode/src/watch/runtime/mod.rs",
    "client/src/connector/reload.rs",
    "client/src/io_task.rs",
    "client/src/turn.rs",
    "crates/daemon/src/essential.rs",
    "listeners/etcd/src/locks/queue.rs:acquire",
    "master/src/runtime/admin/mod.rs",
    "master/src/runtime/relay/follower.rs",
    "master/src/runtime/subscriptions/mod.rs",
    "listeners/redis/src/feed/chores.rs",
    "listeners/redis/src/feed/watches.rs",
    "listeners/redis/src/info/census.rs",
    "listeners/redis/src/commit/attempt/commit.rs:learn_routes",
    "listeners/redis/src/commit/lanes/mod.rs",
    "crates/transport/src/server/etcd.rs",
    "crates/transport/src/server/grpc.rs",
    "crates/transport/src/server/resp.rs",
];

/// A function and its file. Imports are resolved in the paths of its calls.
#[derive(Clone)]
struct Located {
    file: String,
    function: Function,
}

fn locate(file: &str, text: &str) -> Vec<Located> {
    let aliases = Source::read(text, &[]).expect("the text is Rust").aliases;
    let resolve = |mut function: Function| {
        for call in function
            .calls
            .iter_mut()
            .filter(|call| call.receiver.is_none())
        {
            if let Some(full) = aliases.get(&call.path[0]) {
                call.path.splice(0..1, full.iter().cloned());
            }
        }
        let file = file.to_owned();
        Located { file, function }
    };
    functions(text).into_iter().map(resolve).collect()
}

/// The functions of all checked code. Parsing takes seconds, so the tests share the result.
static FUNCTIONS: LazyLock<Vec<Located>> = LazyLock::new(|| {
    let directories = CHECKED.iter().chain(ALSO_SILENT).chain(RESOLVERS);
    let files = directories.flat_map(|directory| repository::files(directory, "rs"));
    let files = BTreeSet::from_iter(files.filter(|file| !file.ends_with("tests.rs")));
    let read = |file: String| locate(&file, &repository::text(&file).unwrap_or_default());
    files.into_iter().flat_map(read).collect()
});

/// Returns the functions in a directory, which must have some.
fn read_crate(directory: &str) -> Vec<Located> {
    let is_inside = |found: &&Located| match directory {
        NODE_RUNTIME => found.file.starts_with("chainnode/src") && found.file.contains("/runtime/"),
        _ => Path::new(&found.file).starts_with(directory),
    };
    let found = Vec::from_iter(FUNCTIONS.iter().filter(is_inside).cloned());
    assert!(!found.is_empty(), "{directory} has no code");
    found
}

fn has(words: &str, word: &str) -> bool {
    words.split_whitespace().any(|listed| listed == word)
}

fn blocks_itself(call: &Call) -> bool {
    let path = call.path.join("::");
    match call.receiver {
        None => BLOCKING_PATHS.iter().any(|start| path.starts_with(start)),
        Some(_) => has(BLOCKING_METHODS, &path) || (path == "join" && !call.has_arguments),
    }
}

/// Returns true if `call`, made in `from`, may resolve to `to`.
fn may_reach(from: &Located, call: &Call, to: &Located) -> bool {
    let (target, path) = (&to.function, &call.path);
    if path.last() != Some(&target.name) {
        return false;
    }
    let is_own_type = target.owner == from.function.owner;
    match (call.receiver.as_deref(), path.iter().rev().nth(1)) {
        (Some("self"), _) => target.has_self && is_own_type,
        (Some(_), _) => target.has_self && !has(COMMON_METHODS, &target.name),
        (None, None) => target.owner.is_none() && to.file == from.file,
        (None, Some(parent)) if parent == "Self" => is_own_type,
        (None, Some(parent)) => match &target.owner {
            Some(owner) => owner == parent,
            None => [".rs", "/mod.rs"]
                .iter()
                .any(|end| to.file.ends_with(&format!("/{parent}{end}"))),
        },
    }
}

/// Returns the chain of calls by which `call` blocks. `known` has the chain of each function that
/// is known to block. A name that several functions share counts only if all of them block.
fn chain(all: &[Located], known: &[Option<String>], from: &Located, call: &Call) -> Option<String> {
    let path = call.path.join("::");
    if call.is_awaited {
        return None;
    }
    if blocks_itself(call) {
        return Some(path);
    }
    let targets = all.iter().zip(known);
    let targets = targets.filter(|(to, _)| may_reach(from, call, to));
    let chains: Option<Vec<_>> = targets.map(|(_, chain)| chain.as_ref()).collect();
    Some(format!("{path} -> {}", chains?.first()?))
}

/// Returns each async function that blocks, with a description of the call.
fn blocking_calls(all: &[Located]) -> Vec<(&Located, String)> {
    let mut known = vec![None; all.len()];
    let mut has_grown = true;
    while std::mem::take(&mut has_grown) {
        for (at, from) in all.iter().enumerate() {
            if known[at].is_none() && !from.function.is_async {
                let mut calls = from.function.calls.iter();
                known[at] = calls.find_map(|call| chain(all, &known, from, call));
                has_grown |= known[at].is_some();
            }
        }
    }
    let mut found = Vec::new();
    for from in all.iter().filter(|item| item.function.is_async) {
        for call in &from.function.calls {
            if let Some(chain) = chain(all, &known, from, call) {
                let (file, name) = (&from.file, &from.function.name);
                found.push((from, format!("{file}:{}: {name}: {chain}", call.line)));
            }
        }
    }
    found
}

/// Lists the calls of any of `paths`, outside of the files and functions `allowed`.
fn calls_of(all: &[Located], paths: &[&str], allowed: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for from in all {
        let place = format!("{}:{}", from.file, from.function.name);
        if allowed.contains(&&*from.file) || allowed.contains(&&*place) {
            continue;
        }
        for call in &from.function.calls {
            let path = call.path.join("::");
            if paths.contains(&&*path) {
                found.push(format!("{}:{}: {path}", from.file, call.line));
            }
        }
    }
    found
}

#[test]
fn async_code_does_not_block() {
    let mut violations = Vec::new();
    for directory in CHECKED {
        let all = read_crate(directory);
        for (from, violation) in blocking_calls(&all) {
            if !MAY_BLOCK.contains(&(&from.file, &from.function.name)) {
                violations.push(violation);
            }
        }
    }
    assert_none("Async code blocks; use `spawn_blocking`:", &violations);
}

#[test]
fn daemons_do_not_print() {
    let printing = ["print!", "println!", "eprint!", "eprintln!", "dbg!"];
    let printing = [&printing[..], &["std::io::stdout", "std::io::stderr"]].concat();
    let directories = CHECKED.iter().chain(ALSO_SILENT);
    let all: Vec<_> = directories.flat_map(|dir| read_crate(dir)).collect();
    let violations = calls_of(&all, &printing, &["crates/daemon/src/stderr.rs"]);
    assert_none("This can block or panic; use `tracing`:", &violations);
}

#[test]
fn long_lived_tasks_are_supervised() {
    let all: Vec<_> = CHECKED.iter().flat_map(|dir| read_crate(dir)).collect();
    let violations = calls_of(&all, &["tokio::spawn", "tokio::task::spawn"], MAY_SPAWN);
    assert_none(
        "A panic here goes unnoticed; use `essential::spawn`:",
        &violations,
    );
}

#[test]
fn daemons_resolve_names_outside_the_blocking_pool() {
    let all = RESOLVERS.iter().flat_map(|dir| read_crate(dir));
    let paths = [
        "connect_lazy",
        "tokio::net::TcpStream::connect",
        "tokio::net::lookup_host",
    ];
    let violations = calls_of(&all.collect::<Vec<_>>(), &paths, &[]);
    assert_none("Connect through `catena_transport`:", &violations);
}

#[test]
fn each_way_to_block_is_found() {
    for text in [
        "async fn f() { std::fs::read(p); }",
        "use std::fs::File; async fn f() { File::open(p); }",
        "async fn f() { tokio::select! { _ = x => path.exists() } }",
        "fn f() { spawn(async move { thread.join() }); }",
        "async fn f() { g() } fn g() { h() } fn h() { std::thread::sleep(D) }",
        "impl P { fn open(&self) { std::fs::read(p); } } async fn f() { self.place.open(); }",
        "impl<T> F for P<T> { fn poll(self, c: &mut Context<'_>) { a.to_socket_addrs(); } }",
    ] {
        assert_eq!(blocking_calls(&locate("a.rs", text)).len(), 1, "{text}");
    }
    let text = "use std::io; fn f() { eprintln!(\"x\"); io::stderr(); }";
    let paths = ["eprintln!", "std::io::stderr"];
    assert_eq!(calls_of(&locate("a.rs", text), &paths, &[]).len(), 2);
}

#[test]
fn blocking_on_another_thread_is_accepted() {
    for text in [
        "fn f() { std::fs::read(p); }",
        "async fn f() { spawn_blocking(move || std::fs::read(p)).await; }",
        "async fn f() { let g = move || { std::fs::read(p) }; words.join(\" \"); }",
        "#[cfg(test)] mod tests { async fn f() { std::fs::read(p); } }",
    ] {
        assert!(blocking_calls(&locate("a.rs", text)).is_empty(), "{text}");
    }
}

//! Only `catena-platform` and the test harness use what only Linux has.

use crate::source::Source;
use crate::{assert_none, repository};

/// The code that may be specific to Linux.
const EXEMPT: &[&str] = &["crates/platform/", "jepsen/", "src/commands/jepsen/"];
/// Path prefixes that lead to system calls of one platform.
const SYSTEM_PATHS: &[&str] = &["libc::", "nix::", "rustix::", "std::os::linux"];
/// The items of `rustix` that macOS has too.
const PORTABLE: &str = "fs::Mode fs::statvfs io::Errno io::write process::Pid process::Resource \
    process::Signal process::geteuid process::getpid process::getppid process::getrlimit \
    process::kill_process process::setrlimit process::umask";
/// Conditions on the platform, and Linux-only methods of sockets.
const IDENTIFIERS: &str = "target_os bind_device set_quickack set_tcp_quickack \
    set_tcp_user_timeout tcp_user_timeout";
/// The starts of string literals that name the kernel's files.
const KERNEL_FILES: &[&str] = &["\"/proc", "\"/sys"];

fn is_portable(path: &str) -> bool {
    let Some(item) = path.strip_prefix("rustix::") else {
        return !SYSTEM_PATHS.iter().any(|start| path.starts_with(start));
    };
    let item: Vec<&str> = item.split("::").take(2).collect();
    PORTABLE
        .split_whitespace()
        .any(|portable| portable == item.join("::"))
}

fn linux_only(file: &str, text: &str) -> Vec<String> {
    let source = Source::read(text, &[]).expect("the text is Rust");
    let paths = source
        .paths
        .iter()
        .map(|named| (named.path.join("::"), named.line));
    let paths = paths.filter(|(path, _)| !is_portable(path));
    let idents = source.idents.into_iter();
    let idents =
        idents.filter(|(name, _)| IDENTIFIERS.split_whitespace().any(|known| known == name));
    let literals = source.literals.into_iter();
    let literals =
        literals.filter(|(text, _)| KERNEL_FILES.iter().any(|start| text.starts_with(start)));
    let found = paths.chain(idents).chain(literals);
    found
        .map(|(what, line)| format!("{file}:{line}: {what}"))
        .collect()
}

#[test]
fn linux_only_calls_are_in_the_platform_crate() {
    let mut violations = Vec::new();
    for file in repository::sources() {
        if !EXEMPT.iter().any(|dir| file.starts_with(dir)) {
            let text = repository::text(&file).expect("the file exists");
            violations.extend(linux_only(&file, &text));
        }
    }
    assert_none(
        "Move these to crates/platform, or add to PORTABLE an item of rustix that macOS has:",
        &violations,
    );
}

#[test]
fn each_kind_of_linux_only_code_is_detected() {
    for text in [
        "use rustix::time::clock_gettime;",
        "fn f() { rustix::fs::fallocate(file) }",
        "use rustix::fs::*;",
        "use std::os::{linux::net::SocketAddrExt};",
        "fn f() { read(format!(\"/proc/{pid}/stat\")) }",
        "fn f() { socket.set_tcp_user_timeout(None) }",
        "#[cfg(target_os = \"linux\")] fn f() {}",
    ] {
        assert_eq!(linux_only("file", text).len(), 1, "{text}");
    }
    let portable = "/// Not /proc.\nuse rustix::process::Signal; const S: Signal = Signal::HUP;\n\
                    #[cfg(test)] fn f() { read(\"/proc\") }";
    assert_eq!(linux_only("file", portable), [""; 0]);
}

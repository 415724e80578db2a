//! A node checks the rights of requests in one file. The compiler ensures that handlers get only
//! what that file has admitted.

use crate::source::Source;
use crate::{assert_none, repository};

const ADMISSION: &str = "chainnode/src/runtime/server/admit.rs";
/// The code that serves clients.
const SERVERS: &[&str] = &[
    "chainnode/src",
    "listeners/etcd/src",
    "listeners/redis/src",
    "src/serve",
];
/// The files in which a listener checks a command of its own protocol, before it sends requests.
const LISTENERS: &[&str] = &["src/serve/etcd/access.rs", "src/serve/resp/access.rs"];
/// The items of `catena_proto` and `catena_security` without which no grant can be checked.
const CHECKS: &[&str] = &["Action", "Permissions", "Rights", "check_writes_within"];

fn rights_checks(file: &str, text: &str) -> Vec<String> {
    let source = Source::read(text, &[]).expect("the text is Rust");
    let checks = source.paths.iter().filter(|named| {
        matches!(&*named.path[0], "catena_proto" | "catena_security")
            && named.path.iter().any(|part| CHECKS.contains(&&**part))
    });
    checks
        .map(|named| format!("{file}:{}: {}", named.line, named.path.join("::")))
        .collect()
}

#[test]
fn rights_are_checked_only_at_admission() {
    let checks_in = |file: &str| rights_checks(file, &repository::text(file).expect("a file"));
    assert!(!checks_in(ADMISSION).is_empty(), "CHECKS is outdated");
    let files = SERVERS.iter().flat_map(|dir| repository::files(dir, "rs"));
    let others = files.filter(|file| file != ADMISSION && !LISTENERS.contains(&file.as_str()));
    let violations: Vec<_> = others.flat_map(|file| checks_in(&file)).collect();
    assert_none(&format!("Move these checks to {ADMISSION}:"), &violations);
}

#[test]
fn a_check_is_detected_under_any_name() {
    for text in [
        "use catena_proto::access::Action as Deed;",
        "use catena_proto::access; fn f() { caller.authorize(access::Action::Get(key)) }",
        "fn f(rights: &catena_security::Permissions<'_>) {}",
    ] {
        assert_eq!(rights_checks("file", text).len(), 1, "{text}");
    }
    assert_eq!(rights_checks("file", "use std::fs::Permissions;"), [""; 0]);
}

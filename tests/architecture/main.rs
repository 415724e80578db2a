//! Architecture rules as tests: allowed dependencies, what pure modules may use, and documents that
//! must match the code.
//!
//! clippy (`clippy.toml`) checks calls; these tests check imports, manifests and documents. Each
//! check is a pure function from text to a list of violations, and is also tested on bad input to
//! show that it can fail.

#![allow(
    clippy::disallowed_methods,
    reason = "these tests read the repository's own files"
)]

mod admission;
mod blocking;
mod call_graph;
mod cycles;
mod dependencies;
mod documents;
mod links;
mod platform;
mod prose;
mod pure_modules;
mod purity;
mod replica;
mod repository;
mod sdk;
mod source;

/// Fails the test with the complete list of violations, if there are any.
#[track_caller]
fn assert_none(rule: &str, violations: &[String]) {
    assert!(
        violations.is_empty(),
        "{rule}\n\n  {}\n",
        violations.join("\n  ")
    );
}

//! Every Rust block in the manual compiles against the SDK. `build.rs` extracts the blocks, so a
//! mistake in one is a compile error with the name and line of its page. The blocks are not run.

mod blocks;

/// What a fragment may use without defining it, besides the variables `client` and `lock`.
#[cfg(not(clippy))]
mod context {
    pub(crate) use catena_client::{Client, Lock, Options};

    pub(crate) type Outcome = Result<(), Box<dyn std::error::Error>>;

    /// The user's own work in `docs/guide/locks.md`.
    pub(crate) async fn compact(_token: u64) {}
}

// The workspace's lints, such as the ban on printing, do not apply to a user's program.
#[cfg(not(clippy))]
#[deny(deprecated, unused_must_use)]
#[allow(
    dead_code,
    unreachable_code,
    unreachable_pub,
    unused_imports,
    unused_variables,
    reason = "the blocks are only compiled"
)]
mod pages {
    include!(concat!(env!("OUT_DIR"), "/pages.rs"));
}

#[test]
fn a_rust_block_keeps_its_lines_and_everything_else_is_dropped() {
    let page = "# Title\n```sh\nls\n```\n  ~~~rust\nfn main() {}\n  ~~~\nProse.";
    assert_eq!(
        blocks::to_rust(page),
        "\n\n\n\nmod line_5 {\nfn main() {}\n}\n"
    );
}

#[test]
fn only_a_fragment_gets_the_context() {
    let has_context = |code| blocks::to_rust(&format!("```rust\n{code}\n```")).contains("context");
    assert!(has_context("client.close().await;"));
    assert!(!has_context("pub async fn close(client: Client) {}"));
}

#[test]
fn a_block_cannot_escape_by_its_label() {
    for page in [
        "```\nx\n```",
        "```rs\nx\n```",
        "```rust,ignore\nx\n```",
        "> ```Rust\n> x\n> ```",
        "```text\nx",
    ] {
        let source = blocks::to_rust(page);
        assert!(source.starts_with("compile_error!"), "{page}");
    }
}

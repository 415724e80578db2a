//! Generates `proto/generated` from the `.proto` files, and fails if the checked-in copy differs.
//!
//! The output is checked in so that a build needs neither `protoc` nor a Protobuf compiler crate.
//! After a change to a `.proto` file, run `UPDATE=1 cargo test --workspace generated::`.

#![allow(
    clippy::disallowed_methods,
    reason = "the test reads and writes generated files"
)]

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message;

const FILES: [&str; 12] = [
    "config",
    "chain",
    "kv",
    "admin",
    "control",
    "raft",
    "access",
    "scaling",
    "audit",
    "transaction",
    "quota",
    "standby",
];

/// Rare and large variants. Unboxed, they would enlarge every message of a pipe or a link.
const BOXED: [&str; 6] = [
    "Request.op.batch",
    "Request.op.cas",
    "Request.op.turn",
    "Response.result.error",
    "Response.result.turn",
    "StatePage.packed",
];

fn generate(sources: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    let files = FILES.map(|name| format!("catena/v1/{name}.proto"));
    let descriptors = protox::compile(files, [sources])?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    for field in BOXED {
        config.boxed(format!(".catena.v1.{field}"));
    }
    tonic_prost_build::configure()
        .out_dir(out)
        .emit_rerun_if_changed(false)
        .bytes(".")
        .codec_path("crate::codec::BoundedCodec")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}

#[test]
fn the_generated_code_matches_the_proto_files() -> Result<(), Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let fresh = tempfile::tempdir()?;
    generate(&root.join("proto"), fresh.path())?;
    for name in ["catena.v1.rs", "descriptors.bin"] {
        let expected = fs::read(fresh.path().join(name))?;
        let checked_in = root.join("generated").join(name);
        if fs::read(&checked_in).is_ok_and(|current| current == expected) {
            continue;
        }
        assert!(
            std::env::var_os("UPDATE").is_some(),
            "proto/generated/{name} is out of date; run \
             `UPDATE=1 cargo test --workspace generated::`"
        );
        fs::write(checked_in, expected)?;
    }
    Ok(())
}

//! Generates `generated/` from the files in `proto/`, and fails if the checked-in copy differs.
//!
//! After a change to one, run `UPDATE=1 cargo test --workspace generated::`.

#![allow(
    clippy::disallowed_methods,
    reason = "the test reads and writes generated files"
)]

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message;

#[test]
fn the_generated_code_matches_the_proto_files() -> Result<(), Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let fresh = tempfile::tempdir()?;
    let files = ["etcd.proto", "auth.proto", "lock.proto", "election.proto"];
    let descriptors = protox::compile(files, [root.join("proto")])?;
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    fs::write(fresh.path().join("descriptors.bin"), bare.encode_to_vec())?;
    // The clients are for tests and benchmarks. The listener frames its messages itself.
    tonic_prost_build::configure()
        .out_dir(fresh.path())
        .emit_rerun_if_changed(false)
        .build_server(false)
        .bytes(".")
        .compile_fds(descriptors)?;
    for name in [
        "etcdserverpb.rs",
        "v3lockpb.rs",
        "v3electionpb.rs",
        "descriptors.bin",
    ] {
        let expected = fs::read(fresh.path().join(name))?;
        let checked_in = root.join("generated").join(name);
        if fs::read(&checked_in).is_ok_and(|current| current == expected) {
            continue;
        }
        assert!(
            std::env::var_os("UPDATE").is_some(),
            "listeners/etcd/generated/{name} is out of date; run \
             `UPDATE=1 cargo test --workspace generated::`"
        );
        fs::write(checked_in, expected)?;
    }
    Ok(())
}

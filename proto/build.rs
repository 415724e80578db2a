//! Generates the wire types with `protox`, so that no system `protoc` is needed.
#![allow(
    clippy::disallowed_methods,
    reason = "a build script writes what it generates"
)]

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["config", "chain", "kv", "admin", "control", "raft"]
        .map(|n| format!("proto/catena/v1/{n}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(&files, ["proto"])?;
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("descriptors.bin"), {
        use protox::prost::Message;
        descriptors.encode_to_vec()
    })?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    // Box large, rare variants, or they would set the size of every pipe request and response.
    for rare in [
        "Request.op.batch",
        "Request.op.cas",
        "Response.result.error",
    ] {
        config.boxed(format!(".catena.v1.{rare}"));
    }
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::BoundedCodec")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}

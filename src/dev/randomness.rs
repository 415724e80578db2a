//! Random cluster IDs, ports and seeds from the operating system.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: IDs must differ between clusters"
)]

use catena_proto::ids::ClusterId;

use crate::cli::exit::Failure;

/// Returns a random number.
pub(crate) fn number() -> Result<u64, Failure> {
    getrandom::u64().map_err(|why| unavailable(&why))
}

/// Returns a random 128-bit cluster ID.
pub(crate) fn cluster_id() -> Result<ClusterId, Failure> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|why| unavailable(&why))?;
    Ok(ClusterId::new(u128::from_be_bytes(bytes)))
}

fn unavailable(why: &dyn std::fmt::Display) -> Failure {
    Failure::local(
        "generating random numbers",
        why,
        "check that the kernel supports getrandom",
    )
}

//! The life of a generation, the element rows of one large collection.
//!
//! ```text
//! building (it has a fence) ─▶ live (its header names it) ─▶ dead ─▶ swept
//!          └─────────── the fence expires ───────────────────┘
//! ```
//!
//! No step can be undone. See `docs/internals/collection-rows.md`.

mod build;
mod sweeper;

use bytes::Bytes;
use catena_client::Client;
use catena_composite::{REGISTRY_PREFIX, Seal};

pub use self::build::Build;
pub use self::sweeper::{HeadedShards, sweep};

/// Returns the seal of a client's cluster.
#[must_use]
pub fn seal_of(client: &Client) -> Seal {
    Seal::new(client.cluster().to_bytes())
}

/// Returns the row that registers the generation with this element prefix.
fn registry_entry(prefix: &[u8]) -> Bytes {
    [REGISTRY_PREFIX.as_bytes(), prefix].concat().into()
}

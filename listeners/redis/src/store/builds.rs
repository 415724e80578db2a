//! Begins the generations that commands write.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Error, Reserve};
use catena_composite::Generation;

use super::Executor;
use crate::generations::Build;

/// The TTL of a fence. It is several times as long as a command is retried.
pub(super) const FENCE_TTL: Duration = Duration::from_secs(30);

impl Executor {
    /// Begins a generation of `key`. The user's grants and quotas apply to its fence.
    pub(super) async fn begin_build(
        &self,
        key: &Bytes,
        generation: Generation,
        reserve: Option<Reserve>,
    ) -> Result<Build, Error> {
        let client = self.store.client().await?;
        let registrar = self.resources.internal.client().await?;
        Build::begin(client, registrar, key, generation, FENCE_TTL, reserve).await
    }
}

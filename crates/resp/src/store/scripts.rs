//! Stored scripts. They are rows, because a client may load a script through one node and call it
//! through another. A row's key is the hash of its value, so no user can replace another's script.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Expect, ScanRange, Value};

use super::Executor;
use super::failure::Failure;
use crate::INTERNAL_PREFIX;
use crate::lua::Script;
use crate::reply::Reply;

/// Time for which an unused script that came with `EVAL` is kept, since some applications generate
/// a new one for each call. `SCRIPT LOAD` keeps a script for good.
const EVAL_TTL: Duration = Duration::from_secs(7 * 86_400);

fn row(sha: &str) -> String {
    format!("{INTERNAL_PREFIX}scripts/{sha}")
}

impl Executor {
    /// Returns the script with this hash, which is 40 hexadecimal digits in lower case.
    pub(crate) async fn find_script(&self, sha: &str) -> Result<Option<Arc<Script>>, Reply> {
        let found = async { read(self.resources.internal.client().await?, sha).await };
        let found = found.await.map_err(|failure| self.fail_script(&failure))?;
        let script = found.map(|found| Script::new(found.value));
        Ok(script.filter(|script| script.sha == sha).map(Arc::new))
    }

    /// Stores a script if it compiles. `Err` is the compiler's error; the inner `Err` is the
    /// cluster's.
    pub(crate) async fn store_script(
        &self,
        script: &Arc<Script>,
        is_permanent: bool,
    ) -> Result<Result<(), Reply>, Reply> {
        let stored = async {
            let client = self.resources.internal.client().await?;
            let found = read(client, &script.sha).await?;
            let is_kept = |found: Value| {
                found.value == script.source && (found.ttl.is_none() || !is_permanent)
            };
            if found.is_some_and(is_kept) {
                return Ok(Ok(()));
            }
            let compiled = Arc::clone(script);
            let compiled = self
                .resources
                .workers
                .run(move |it| it.interpreter.compile(&compiled));
            if let Err(error) = compiled.await? {
                return Ok(Err(error));
            }
            let (row, source) = (Bytes::from(row(&script.sha)), script.source.clone());
            let batch = match is_permanent {
                true => Batch::new().put(row, source),
                false => Batch::new()
                    .expect(row.clone(), Expect::Absent)
                    .put_with_ttl(row, source, EVAL_TTL),
            };
            client.batch(batch).await?;
            Ok(Ok(()))
        };
        match stored.await {
            Ok(compiled) => compiled.map(Ok),
            Err(failure) => Ok(Err(self.fail_script(&failure))),
        }
    }

    pub(crate) async fn flush_scripts(&self) -> Result<(), Reply> {
        let flushed = async {
            let client = self.resources.internal.client().await?;
            client.delete_range(ScanRange::prefix(row(""))).await
        };
        let flushed = flushed.await.map(drop);
        flushed.map_err(|error| Failure::from(error).reply(&self.resources.counters))
    }

    /// Storing a script twice is harmless, so its outcome is never unknown.
    fn fail_script(&self, failure: &Failure) -> Reply {
        failure.of_read().reply(&self.resources.counters)
    }
}

/// Reads a script's row, and extends its TTL if half of it has passed.
async fn read(client: &Client, sha: &str) -> Result<Option<Value>, Failure> {
    let row = Bytes::from(row(sha));
    let found = client.get(row.clone()).await?;
    if let Some(found) = &found
        && found.ttl.is_some_and(|ttl| ttl < EVAL_TTL / 2)
    {
        let batch = Batch::new().expect(row.clone(), Expect::Version(found.version));
        // After a failure, the next use tries again.
        let _ = client.batch(batch.set_ttl(row, Some(EVAL_TTL))).await;
    }
    Ok(found)
}

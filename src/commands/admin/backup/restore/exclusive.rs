//! Keeps Redis and etcd clients away from a cluster while a restore loads it. Every listener follows
//! the row [`RESTORE_KEY`], and refuses clients while that exists.

use std::time::Duration;

use catena_client::{Client, Expect, ScanRange, Swap};
use catena_proto::listener_rows::RESTORE_KEY;
use catena_resp::seal_of;
use tokio::time::sleep;

use super::load::NOT_EMPTY;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::printable;
use crate::commands::data::collections::is_auxiliary;

/// The time that the listeners get to notice a change of the row through their watches.
const NOTICED_AFTER: Duration = Duration::from_millis(300);

/// Closes the listeners, and records the `flags` that select the restored state. Returns false if an
/// earlier or a concurrent restore has closed them.
pub(super) async fn begin(what: &str, client: &Client, flags: String) -> Result<bool, Failure> {
    let written = client
        .compare_and_swap(RESTORE_KEY, Expect::Absent, flags)
        .await;
    let written = written.map_err(|error| Failure::write(what, &error))?;
    sleep(NOTICED_AFTER).await;
    Ok(matches!(written, Swap::Swapped(_)))
}

/// Closes the listeners of a cluster that must be empty. A client may have written to it while the
/// backup was being checked.
pub(super) async fn begin_empty(what: &str, client: &Client, flags: String) -> Result<(), Failure> {
    let is_own = begin(what, client, flags.clone()).await?;
    match check_empty(what, client).await {
        Err(failure) if is_own && failure.code == NOT_EMPTY => {
            end(what, client).await.and(Err(failure))
        }
        // The earlier restore has loaded nothing, so this one replaces it.
        Ok(()) if !is_own => {
            let written = client.put(RESTORE_KEY, flags).await;
            written
                .map(drop)
                .map_err(|error| Failure::write(what, &error))
        }
        checked => checked,
    }
}

/// Opens the listeners.
pub(super) async fn end(what: &str, client: &Client) -> Result<(), Failure> {
    let deleted = client.delete(RESTORE_KEY).await;
    deleted.map_err(|error| Failure::write(what, &error))?;
    sleep(NOTICED_AFTER).await;
    Ok(())
}

/// Returns true if the restore with these `flags` has begun in the cluster, and has not finished.
/// Fails if another one has, because the result would mix two states.
pub(super) async fn has_begun(what: &str, client: &Client, flags: &str) -> Result<bool, Failure> {
    let row = client.get(RESTORE_KEY).await;
    match row.map_err(|error| Failure::read(what, &error))? {
        Some(row) if row.value != flags => Err(Failure::new(
            Exit::Unknown,
            NOT_EMPTY,
            what,
            "the interrupted restore was of another state; no key was changed",
            format!("run the command with --resume {}", printable(&row.value)),
        )),
        row => Ok(row.is_some()),
    }
}

/// Fails unless the cluster is without keys.
pub(super) async fn check_empty(what: &str, client: &Client) -> Result<(), Failure> {
    if !has_more_keys_than(what, client, 0).await? {
        return Ok(());
    }
    let id = client.cluster();
    Err(Failure::new(
        Exit::Failed,
        NOT_EMPTY,
        what,
        format!("cluster {id} already has keys; no key was changed"),
        "pass --prefix PREFIX or --all to put old keys back beside them; --resume is only for a \
         restore that was interrupted",
    ))
}

/// Compares the number of keys, without the restore's own. A collection is one key.
pub(super) async fn has_more_keys_than(
    what: &str,
    client: &Client,
    keys: u64,
) -> Result<bool, Failure> {
    let mut scan = client.scan(ScanRange::all().keys_only());
    let (seal, mut found) = (seal_of(client), 0);
    while found <= keys
        && let Some(page) = scan
            .next_page()
            .await
            .map_err(|error| Failure::read(what, &error))?
    {
        let rows = page.iter().filter(|row| !is_auxiliary(seal, &row.key));
        found += rows.filter(|row| row.key != RESTORE_KEY).count() as u64;
    }
    Ok(found > keys)
}

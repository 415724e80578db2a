//! `catena backup list`: the restorable times, the size and the recorded range deletes and restores
//! of each backup in a store.

use catena_backup::read::{Backup, ShardSummary};
use catena_proto::audit;
use catena_proto::wire::RecordedOperation;
use serde::Serialize;

use super::store::{StoreArgs, describe_windows, time};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_bytes};
use crate::commands::admin::timestamp::rfc3339;

/// The newest operations that the table shows. The JSON output has all.
const OPERATIONS_SHOWN_MAX: usize = 20;

/// The JSON output for one cluster.
#[derive(Serialize)]
struct ClusterLine {
    cluster_id: String,
    restorable: Vec<Window>,
    shards: Vec<ShardLine>,
    operations: Vec<OperationLine>,
}

/// A range delete or a restore.
#[derive(Serialize)]
struct OperationLine {
    /// The last time before its first change.
    at: Option<String>,
    at_ms: u64,
    action: &'static str,
    range: String,
    keys: u64,
    /// False if the operation failed or still runs; it may then have changed more keys.
    complete: bool,
    actor: Option<String>,
}

fn operation_line(operation: &RecordedOperation) -> OperationLine {
    OperationLine {
        at: rfc3339(operation.started_ms),
        at_ms: operation.started_ms,
        action: audit::action(operation),
        range: operation.range.clone(),
        keys: operation.keys,
        complete: operation.complete,
        actor: Some(operation.actor.clone()).filter(|actor| !actor.is_empty()),
    }
}

/// Prints the newest operations, and the largest older ones.
fn print_operations(
    mut operations: Vec<RecordedOperation>,
    output: &mut Output,
) -> Result<(), Failure> {
    let count = operations.len();
    audit::trim(&mut operations, OPERATIONS_SHOWN_MAX, |operation| {
        operation.keys
    });
    let rows = operations.iter().map(|operation| {
        let OperationLine {
            action,
            range,
            actor,
            ..
        } = operation_line(operation);
        let actor = actor.unwrap_or_else(|| "anonymous".into());
        vec![
            time(operation.started_ms),
            action.into(),
            range,
            actor,
            audit::describe(operation),
        ]
    });
    output.line(b"")?;
    output.table(
        &["at", "action", "range", "actor", "effect"],
        rows.collect(),
    )?;
    if count > OPERATIONS_SHOWN_MAX {
        let hidden = count - OPERATIONS_SHOWN_MAX;
        output.line(format!("{hidden} smaller ones are shown with --output json").as_bytes())?;
    }
    Ok(())
}

#[derive(Serialize)]
struct ShardLine {
    shard: u64,
    restorable: Vec<Window>,
    copies: Vec<CopyLine>,
    log_segments: usize,
    log_bytes: u64,
}

#[derive(Serialize)]
struct CopyLine {
    finished: Option<String>,
    bytes: u64,
}

#[derive(Serialize)]
struct Window {
    from: Option<String>,
    to: Option<String>,
    from_ms: u64,
    to_ms: u64,
}

fn windows(spans: &[(u64, u64)]) -> Vec<Window> {
    let window = |&(from_ms, to_ms)| Window {
        from: rfc3339(from_ms),
        to: rfc3339(to_ms),
        from_ms,
        to_ms,
    };
    spans.iter().map(window).collect()
}

fn shard_line(shard: &ShardSummary) -> ShardLine {
    let copies = shard.copies.iter().map(|copy| CopyLine {
        finished: rfc3339(copy.finished_ms),
        bytes: copy.bytes,
    });
    ShardLine {
        shard: shard.shard.get(),
        restorable: windows(&shard.windows),
        copies: copies.collect(),
        log_segments: shard.log_segments,
        log_bytes: shard.log_bytes,
    }
}

fn shard_row(shard: &ShardSummary) -> Vec<String> {
    vec![
        shard.shard.to_string(),
        time(shard.windows.last().map_or(0, |window| window.1)),
        shard.copies.len().to_string(),
        time(shard.copies.last().map_or(0, |copy| copy.finished_ms)),
        format_bytes(shard.copies.iter().map(|copy| copy.bytes).sum()),
        format_bytes(shard.log_bytes),
    ]
}

pub(super) async fn run(
    args: &StoreArgs,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = args.what("backup list");
    let failed = |why| args.failure(&what, &why);
    let (store, clusters) = args.open(&what, global).await?;
    for cluster in clusters {
        let backup = Backup::open(&store, cluster).await.map_err(failed)?;
        let summary = backup.summarize().await.map_err(failed)?;
        let operations = backup.operations();
        if output.is_json() {
            output.json(&ClusterLine {
                cluster_id: cluster.to_string(),
                restorable: windows(&summary.windows),
                shards: summary.shards.iter().map(shard_line).collect(),
                operations: operations.iter().map(operation_line).collect(),
            })?;
            continue;
        }
        let heading = format!("cluster {cluster}: {}", describe_windows(&summary.windows));
        output.line(heading.as_bytes())?;
        let headers = [
            "shard",
            "latest",
            "copies",
            "newest_copy",
            "copy_size",
            "log_size",
        ];
        output.table(&headers, summary.shards.iter().map(shard_row).collect())?;
        if !operations.is_empty() {
            print_operations(operations, output)?;
        }
    }
    Ok(())
}

//! `catena backup list`: the restorable times and the size of each backup in a store.

use catena_backup::read::{Backup, ShardSummary};
use serde::Serialize;

use super::store::{StoreArgs, describe_windows, failure, time};
use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_bytes};
use crate::commands::admin::timestamp::rfc3339;

/// The JSON output for one cluster.
#[derive(Serialize)]
struct ClusterLine {
    cluster_id: String,
    restorable: Vec<Window>,
    shards: Vec<ShardLine>,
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
        time(shard.windows.last().map_or(0, |it| it.1)),
        shard.copies.len().to_string(),
        time(shard.copies.last().map_or(0, |it| it.finished_ms)),
        format_bytes(shard.copies.iter().map(|it| it.bytes).sum()),
        format_bytes(shard.log_bytes),
    ]
}

pub(super) async fn run(args: &StoreArgs, output: &mut Output) -> Result<(), Failure> {
    let what = args.what("list");
    let failed = |why| failure(&what, &why);
    let (store, clusters) = args.open(&what).await?;
    for cluster in clusters {
        let backup = Backup::open(&store, cluster).await.map_err(failed)?;
        let summary = backup.summarize().await.map_err(failed)?;
        if output.is_json() {
            output.json(&ClusterLine {
                cluster_id: cluster.to_string(),
                restorable: windows(&summary.windows),
                shards: summary.shards.iter().map(shard_line).collect(),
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
    }
    Ok(())
}

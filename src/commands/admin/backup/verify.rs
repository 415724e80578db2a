//! `catena backup verify` for a backup store.

use catena_backup::read::Backup;
use serde::Serialize;

use super::restore::incomplete_collections;
use super::store::{StoreArgs, describe_windows, incomplete, with_progress};
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_bytes};

/// The JSON output for one cluster.
#[derive(Serialize)]
struct VerifiedLine<'a> {
    cluster_id: String,
    intact: bool,
    objects: u64,
    bytes: u64,
    problems: Vec<ProblemLine<'a>>,
}

#[derive(Serialize)]
struct ProblemLine<'a> {
    /// The path in the store, if one object is the cause.
    object: Option<&'a str>,
    problem: String,
}

pub(super) async fn run(
    args: &StoreArgs,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = args.what("verify");
    let failed = |why| args.failure(&what, &why);
    let (store, clusters) = args.open(&what, global).await?;
    let (mut all_problems, mut all_collections) = (Vec::new(), Vec::new());
    for cluster in clusters {
        let backup = Backup::open(&store, cluster).await.map_err(failed)?;
        let problems = with_progress(&backup, backup.verify())
            .await
            .map_err(failed)?;
        let (objects, bytes) = (backup.downloaded().objects(), backup.downloaded().bytes());
        let mut collections = None;
        if problems.is_empty() {
            let found = Box::pin(incomplete_collections(&what, args, &backup, cluster)).await?;
            collections = found.describe();
        }
        let intact = problems.is_empty() && collections.is_none();
        if output.is_json() {
            let lines = problems.iter().map(|problem| ProblemLine {
                object: problem.object(),
                problem: problem.to_string(),
            });
            let lines = lines.chain(collections.clone().map(|problem| ProblemLine {
                object: None,
                problem,
            }));
            output.json(&VerifiedLine {
                cluster_id: cluster.to_string(),
                intact,
                objects,
                bytes,
                problems: lines.collect(),
            })?;
        } else if intact {
            let windows = backup.summarize().await.map_err(failed)?.windows;
            let (size, windows) = (format_bytes(bytes), describe_windows(&windows));
            let text = format!("cluster {cluster}: intact, {objects} objects, {size}\n{windows}");
            output.line(text.as_bytes())?;
        }
        all_problems.extend(problems);
        all_collections.extend(collections);
    }
    output.flush()?;
    let help = "put the objects back if you have them; `catena backup restore --dry-run --partial` \
                shows what can be restored without them, and the next full copy does not need them";
    if !all_problems.is_empty() {
        return Err(incomplete(&what, &all_problems, help));
    }
    if all_collections.is_empty() {
        return Ok(());
    }
    let help = "delete those keys in the cluster, or restore them from an earlier time; \
                `catena backup restore --partial` restores all other keys";
    let why = all_collections.join("\n  ");
    Err(Failure::new(Exit::Failed, "damaged", &what, why, help))
}
